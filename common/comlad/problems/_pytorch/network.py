"""A PyTorch module as a function of a flat vector of parameters."""

import logging
import math
import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import lru_cache, partial
from typing import Any, NamedTuple

import numpy as np
import torch

from comlad.arrays.tensors import views
from comlad.arrays.torch_internals import copy_module, scripted_class_name
from comlad.errors import ConfigError, Notice, brief, join_names, log_notice
from comlad.plugins.files import loaded_function
from comlad.problems._interface import Vector
from comlad.problems._pytorch.buffers import FlatBuffers, Snapshot, snapshot
from comlad.problems._pytorch.settings import setting_error
from comlad.system.threads import fork_safe_pool, use_torch_threads

logger = logging.getLogger(__name__)

Tensors = Sequence[Any]

_EMBEDDINGS = torch.nn.Embedding, torch.nn.EmbeddingBag
# The alignment of PyTorch's tensors, in bytes.
_ALIGNMENT = 64
_FLOAT32_BYTES = 4
# All threads share PyTorch's global generators, so all random draws run in this one thread.
_random_draws_pool = fork_safe_pool(1, "torch-draws")


class ForwardPass(NamedTuple):
    """The result of a forward pass over a batch of b samples.

    Attributes:
        outputs: The module's outputs, usually logits of shape (b, classes). With a custom loss,
            they may be nested tuples or dictionaries of tensors.
        targets: The labels, as a tensor of shape (b, …).
        loss: Computes the mean loss of the batch, as a scalar tensor.
    """

    outputs: Any
    targets: Any
    loss: Callable[[], Any]


class _NewModule(NamedTuple):
    """A module whose lazy layers are initialized, and its buffers before any forward pass."""

    module: Any
    initial_buffers: Snapshot


@dataclass(slots=True)
class ModuleCopy:
    """A copy of a module and its trainable parameters, used by one thread at a time."""

    module: Any
    parameters: Tensors
    training: bool = False


class FlatModule:
    """A pool of copies of a module, whose trainable parameters come from a flat vector.

    Frozen parameters and buffers are initialized from seed 0, so they are equal in all processes.
    All copies share the frozen parameters and the constant buffers. Each copy has its own mutable
    buffers, such as BatchNorm statistics.

    A module is converted to float32 if it has a float64 tensor or a trainable float16 parameter.
    Otherwise its tensors keep their dtypes.

    The constructor builds and tests one module, and raises ConfigError if it cannot be trained.

    Args:
        name: The value of `problem.model`, for error messages.
        device: "cpu", "cuda" or "auto".
        build: Returns a new module.
        run_example: Runs an example batch through a module on the CPU, or on the `torch.device`
            in its second argument. The first call initializes the module's lazy layers.
        check: Raises ConfigError if a module is unusable. It receives the module in evaluation
            mode, and a forward pass of the example batch that was run with gradients.

    Attributes:
        device: The `torch.device` on which the copies run.
        buffers: Reads and writes the mutable buffers.
        shapes: The shape of each trainable tensor by name. A tied tensor has only its first name.
        lengths: The number of elements in each trainable tensor.
        dimension: Q, the sum of `lengths`.
        has_half_precision: True if any parameter has a dtype that is narrower than float32.
        output_shape: The shape of the outputs for the example batch.
        is_random_in_mode: Whether the module draws random numbers, as dropout does. The key is the
            module's `training` flag.
        activation_count: The total number of values that the layers output for the example batch.
        recomputes_layers: True if the backward pass runs layers again, as in activation
            checkpointing.
    """

    def __init__(
        self,
        name: str,
        device: str,
        *,
        build: Callable[[], Any],
        run_example: Callable[..., ForwardPass],
        check: Callable[[Any, ForwardPass], None],
    ) -> None:
        self._name = name
        self._build_module = build
        self._run_example = run_example
        self.device = _device(device)

        # `_inspect` updates these three attributes, and sets `buffers` and `output_shape`.
        self.is_random_in_mode: dict[bool, bool] = {}
        self.activation_count = 0
        self.recomputes_layers = False

        # Activation checkpointing gives this warning even in evaluation, where it is harmless. For
        # training, `_enable_gradient_flow` checks which parameters get a gradient.
        warnings.filterwarnings("ignore", "None of the inputs have requires_grad")
        module = run_seeded(0, self.device, partial(self._inspect, check))
        self.has_half_precision = any(
            parameter.dtype.itemsize < _FLOAT32_BYTES for parameter in module.parameters()
        )

        parameters = _trainable(module)
        self.shapes = {
            name: tuple(parameter.shape)
            for name, parameter in module.named_parameters()
            if parameter.requires_grad
        }
        self.lengths = [parameter.numel() for parameter in parameters]
        self.dimension: int = sum(self.lengths)

        # The template and idle copies have empty trainable parameters, to save memory.
        self._empty_values = [parameter.new_empty(0) for parameter in parameters]
        _set_values(parameters, self._empty_values)
        self._template = module
        self._idle: list[ModuleCopy] = []

    def initial_parameters(self, seed: int) -> Vector:
        """Initialize a module from a seed, and return its trainable parameters as float32 (Q,)."""
        module = run_seeded(seed, self.device, self._initialize).module
        parameters = _trainable(module)
        return np.concatenate([tensor.detach().float().numpy().ravel() for tensor in parameters])

    @np.errstate(over="ignore")  # if the model diverges
    def unflatten(self, vector: Vector) -> Tensors:
        """Copy a vector of shape (Q,) into one new tensor for each trainable parameter."""
        values = []
        parts = (part for _, part in views(self.shapes, vector))
        for part, placeholder in zip(parts, self._empty_values, strict=True):
            # Copy, because an unaligned view can change floating-point rounding.
            value = _empty_aligned(part.shape)
            value[...] = part
            values.append(torch.from_numpy(value).to(placeholder))
        return values

    @contextmanager
    def borrow_copy(
        self, values: Tensors, *, training: bool, buffers: Vector | None = None
    ) -> Iterator[ModuleCopy]:
        """Borrow a copy of the module for the duration of the block.

        Args:
            values: The trainable parameters, from `unflatten`. The copy uses their memory.
            training: True for training mode, and False for evaluation mode.
            buffers: The flat mutable buffers, shape (B,) (default: those of a new module).
        """
        try:
            module_copy = self._idle.pop()
        except IndexError:
            module_copy = self._new_copy()
        if module_copy.training != training:
            module_copy.module.train(training)
            module_copy.training = training
        _set_values(module_copy.parameters, values)
        if buffers is None:
            buffers = self.buffers.initial
        self.buffers.write(module_copy.module, buffers)

        try:
            yield module_copy
        finally:
            _set_values(module_copy.parameters, self._empty_values)
            self._idle.append(module_copy)

    def _new_copy(self) -> ModuleCopy:
        """Copy the template, but share the tensors that never change."""
        tensors = list(self._template.parameters())
        for name, buffer in self._template.named_buffers():
            if name not in self.buffers.names:
                tensors.append(buffer)

        constant = [tensor for tensor in tensors if not tensor.requires_grad]
        module = copy_module(self._template, shared=constant)
        return ModuleCopy(module, _trainable(module))

    def _initialize(self) -> _NewModule:
        """Build a module on the CPU, record its buffers, and run its first forward pass."""
        module = _new_module(self._name, self._build_module).cpu()
        dtypes = {tensor.dtype for tensor in (*module.parameters(), *module.buffers())}
        trained_dtypes = {parameter.dtype for parameter in _trainable(module)}
        # Small gradients become 0 in float16.
        if torch.float64 in dtypes or torch.float16 in trained_dtypes:
            module.float()
        # On a GPU, transformers would download kernels from the Hub at each change of mode.
        for layer in module.modules():
            if hasattr(layer, "set_use_kernels"):
                layer.set_use_kernels(False)
        module.train(True)

        initial_buffers = snapshot(module)  # before the forward pass changes them
        self._run_example(module)  # initializes lazy layers
        return _NewModule(module, initial_buffers)

    def _inspect(self, check: Callable[[Any, ForwardPass], None]) -> Any:
        """Build a module, test it on the example batch, and return it in evaluation mode.

        Warns:
            parameters-without-gradient: Some trainable parameters got no gradient from a trial
                batch.
                Fix: Use them in the loss, or freeze them.
        """
        module, initial_buffers = self._initialize()
        unreached = self._enable_gradient_flow(module)
        # `check` needs a forward pass that includes any hooks that were just added.
        example = self._run_example(module)

        before_training = snapshot(module)
        with self._counting_activations(module):
            after_training = self._run_in_mode(module, training=True)
        after_evaluation = self._run_in_mode(module, training=False)
        self.buffers = FlatBuffers(
            self._name,
            module,
            initial=initial_buffers,
            before_training=before_training,
            after_training=after_training,
            after_evaluation=after_evaluation,
        )

        if not _trainable(module):
            raise setting_error("model", self._name, "has no trainable parameters", code="missing")
        check(module, example)
        module.zero_grad()
        self.output_shape: tuple[int, ...] = tuple(getattr(example.outputs, "shape", ()))
        if unreached:
            problem = "these trainable parameters got no gradient from a trial batch"
            fix = "use them in the loss, or freeze them"
            _warn_once(
                Notice(
                    "parameters-without-gradient",
                    f"{self._name}: {problem}: {join_names(unreached)}; {fix}",
                )
            )
        if self.device.type != "cpu":
            self._move_to_gpu(module)
        return module

    def _move_to_gpu(self, module: Any) -> None:
        """Move the module, and test it there in both modes. It ends in evaluation mode."""
        module.to(self.device)
        for training in (True, False):
            module.train(training)
            with torch.no_grad():
                self._run_example(module, self.device)

    def _run_in_mode(self, module: Any, *, training: bool) -> Snapshot:
        """Run the example batch, update `is_random_in_mode`, and return the resulting buffers."""
        # Run without gradients. A module may cache tensors from these last passes, and deepcopy
        # fails on a cached tensor that is part of a gradient graph.
        with torch.no_grad():
            rng_state = torch.get_rng_state()
            module.train(training)
            compute_loss = self._run_example(module).loss
            with suppress(Exception):  # `check` reports errors
                compute_loss()
            self.is_random_in_mode[training] = not torch.equal(rng_state, torch.get_rng_state())
            return snapshot(module)

    @contextmanager
    def _counting_activations(self, module: Any) -> Iterator[None]:
        """Add the output sizes of the module's innermost layers to `activation_count`."""

        def count(_layer: Any, _inputs: Any, outputs: Any) -> None:
            if torch.is_tensor(outputs):
                self.activation_count += outputs.numel()

        with ExitStack() as hooks:
            for layer in _hookable_layers(module):
                if not list(layer.children()):
                    hooks.enter_context(layer.register_forward_hook(count))
            yield

    def _enable_gradient_flow(self, module: Any) -> list[str]:
        """Add hooks to the module if they let the backward pass reach more parameters.

        Reentrant activation checkpointing gives its layers no gradient unless one of their inputs
        requires a gradient. The hooks therefore make the module's inputs and the outputs of its
        embeddings require gradients.

        Returns:
            The names of the trainable parameters that still get no gradient.
        """
        unreached = self._unreached_parameters(module)
        if not unreached or isinstance(module, torch.jit.ScriptModule):
            return unreached

        embeddings = [layer for layer in module.modules() if isinstance(layer, _EMBEDDINGS)]
        hooks = [layer.register_forward_hook(_track_output) for layer in embeddings]
        hooks.append(module.register_forward_pre_hook(_track_inputs))
        unreached_with_hooks = self._unreached_parameters(module)
        if len(unreached_with_hooks) < len(unreached):
            return unreached_with_hooks

        for hook in hooks:
            hook.remove()
        return unreached

    def _unreached_parameters(self, module: Any) -> list[str]:
        """Run a backward pass, and name the trainable parameters that it does not reach.

        Also sets `recomputes_layers` if the backward pass calls a layer.
        """

        def record_call(_layer: Any, _inputs: Any) -> None:
            self.recomputes_layers = True

        with suppress(Exception), ExitStack() as hooks:  # `check` reports errors
            loss = self._run_example(module).loss()
            for layer in _hookable_layers(module):
                hooks.enter_context(layer.register_forward_pre_hook(record_call))
            loss.backward()

        names = [
            name
            for name, parameter in module.named_parameters()
            if parameter.requires_grad and parameter.grad is None
        ]
        module.zero_grad()
        return names


@lru_cache(16)
def _warn_once(notice: Notice) -> None:
    """Log a warning. The cache skips repeats, which occur because a run builds several modules."""
    log_notice(logger, notice)


def _hookable_layers(module: Any) -> list[Any]:
    return [layer for layer in module.modules() if not isinstance(layer, torch.jit.ScriptModule)]


def _track_inputs(_layer: Any, inputs: tuple[Any, ...]) -> tuple[Any, ...]:
    return tuple(_with_gradient_tracking(value) for value in inputs)


def _track_output(_layer: Any, _inputs: Any, output: Any) -> Any:
    return _with_gradient_tracking(output)


def _with_gradient_tracking(value: Any) -> Any:
    """Return an equal tensor that requires a gradient; values other than floats are unchanged."""
    is_float = torch.is_tensor(value) and value.is_floating_point()
    if not is_float:
        return value
    # `requires_grad_()` would modify the caller's tensor, and forbid in-place operations on it.
    return value + value.new_zeros((), requires_grad=True)


def has_layer(reference: str, substring: str) -> bool:
    """Return True if a custom module has a layer whose PyTorch class name contains a substring.

    Args:
        reference: The FILE.py:FUNCTION that builds the module.
        substring: A part of a class name, such as "Embedding" or "2d".
    """
    class_names = _layer_classes(reference, loaded_function(reference))
    return any(substring in class_name for class_name in class_names)


@lru_cache(16)
def _layer_classes(name: str, build: Callable[[], Any]) -> set[str]:
    """The names of the PyTorch classes that a module's layers derive from."""
    module = run_seeded(0, torch.device("cpu"), partial(_new_module, name, build))
    names: set[str] = set()
    for layer in module.modules():
        names.update(base.__name__ for base in type(layer).__mro__ if "torch." in base.__module__)
        names.add(scripted_class_name(layer))
    return names


def _new_module(name: str, build: Callable[[], Any]) -> Any:
    """Call `build`; raises ConfigError if it fails or does not return a module."""
    try:
        module = build()
    except ConfigError:
        raise
    except Exception as error:
        reason = f"raised {type(error).__name__}: {error}"
        raise setting_error("model", name, reason, "failed") from error
    if not isinstance(module, torch.nn.Module):
        reason = f"returned {brief(module)} instead of a torch.nn.Module"
        raise setting_error("model", name, reason, "wrong-type")
    return module


def run_seeded[T](seed: int, device: Any, function: Callable[[], T], threads: int = 1) -> T:
    """Call a function with PyTorch's global generators seeded, and restore them afterwards.

    All such calls run one after another in a dedicated thread, because the generators are shared.
    The generators of all GPUs are restored, because `torch.manual_seed` in a module seeds them all.

    Args:
        seed: The seed of the generators.
        device: The `torch.device`. On a GPU, its generator is seeded too.
        function: The function to call, whose result is returned.
        threads: The number of threads that PyTorch may use during the call.
    """
    gpus = range(torch.cuda.device_count() if torch.cuda.is_initialized() else 0)

    def run() -> T:
        use_torch_threads(threads)
        with torch.random.fork_rng(gpus):
            torch.default_generator.manual_seed(seed)
            if device.type == "cuda":
                torch.cuda.set_device(device)  # each thread has its own current GPU
                torch.cuda.manual_seed(seed)
            return function()

    return _random_draws_pool().submit(run).result()


def _device(name: str) -> Any:
    if name == "auto":
        name = "cuda" if torch.cuda.is_available() else "cpu"
    if name != "cpu" and not torch.cuda.is_available():
        raise setting_error("device", name, 'is not available; use "cpu" or "auto"', "unavailable")
    return torch.device(name, torch.cuda.current_device() if name == "cuda" else None)


def _empty_aligned(shape: tuple[int, ...]) -> Vector:
    """A float32 array that is aligned like a tensor. numpy's huge pages cause fewer page faults."""
    length = math.prod(shape)
    memory = np.empty(length + _ALIGNMENT // _FLOAT32_BYTES, np.float32)
    address = memory.ctypes.data
    bytes_to_boundary = (_ALIGNMENT - address % _ALIGNMENT) % _ALIGNMENT
    start = bytes_to_boundary // _FLOAT32_BYTES
    return memory[start : start + length].reshape(shape)


def parameter_checksum(parameters: Tensors) -> int:
    """Sum the float32 bit patterns of the parameters, to derive a dropout seed from a model.

    The sum ignores the order of the values, so it is not suitable as an integrity check.
    """
    sums = (int(parameter.detach().float().view(torch.int32).sum()) for parameter in parameters)
    return sum(sums) % 2**64


def _trainable(module: Any) -> Tensors:
    return [parameter for parameter in module.parameters() if parameter.requires_grad]


def _set_values(parameters: Tensors, values: Tensors) -> None:
    for parameter, value in zip(parameters, values, strict=True):
        parameter.grad = None
        parameter.data = value
