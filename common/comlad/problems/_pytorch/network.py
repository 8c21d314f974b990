"""A PyTorch module as a function of a flat vector of parameters."""

import logging
import math
import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from copy import deepcopy
from dataclasses import dataclass
from functools import lru_cache, partial
from typing import Any, NamedTuple, TypeVar

import numpy as np
import torch

from comlad.config import loaded_function
from comlad.errors import ConfigError, join_names
from comlad.problems._neural_network import EXTRA_MODULES, NeuralNetwork, setting_error
from comlad.problems._pretrained import Pretrained
from comlad.problems._protocol import Vector
from comlad.problems._pytorch.buffers import FlatBuffers, Snapshot, snapshot
from comlad.process.threads import fork_safe_pool, use_torch_threads
from comlad.tensors import views

logger = logging.getLogger(__name__)
_warn_once = lru_cache(16)(logger.warning)  # a run builds its module several times

T = TypeVar("T")
Tensors = Sequence[Any]

_EMBEDDINGS = torch.nn.Embedding, torch.nn.EmbeddingBag
# The alignment of PyTorch's tensors, in bytes.
_ALIGNMENT = 64
_FLOAT32_BYTES = 4
# All threads share PyTorch's global generators, so all random draws run in this one thread.
_random_draws_pool = fork_safe_pool(1, "torch-draws")


class Forward(NamedTuple):
    """The result of a forward pass over one batch."""

    outputs: Any
    targets: Any
    loss: Callable[[], Any]  # computes the mean loss


@dataclass(slots=True)
class Replica:
    """A copy of a module and its trainable parameters, used by one thread at a time."""

    module: Any
    parameters: Tensors
    training: bool = False


class FlatModule:
    """A pool of replicas of a module, whose trainable parameters come from a flat vector.

    Frozen parameters and buffers are initialized from seed 0, so they are equal in all processes.
    They keep their dtypes and are shared by all replicas, except for buffers that training changes.

    The constructor builds and tests one module, and raises ConfigError if it cannot be trained.

    Args:
        problem: The settings of the network.
        build: Returns a new module.
        trial: Runs an example batch through a module on the CPU, which initializes lazy layers.
        check: Validates the module, in evaluation mode, and a forward pass with gradients.

    Attributes:
        buffers: The buffers that training changes.
        lengths: The number of values in each trainable parameter.
        output_shape: The shape of the outputs for the example batch.
        traits: The result of `check`.
        dimension: Q, the number of trainable parameters.
        draws: Maps True (training mode) and False (evaluation mode) to whether the module draws
            random numbers in that mode, as dropout does.
        activations: The total number of values that the layers output for the example batch.
        recomputes: True if the backward pass runs layers again, as in gradient checkpointing.
    """

    def __init__(
        self,
        problem: NeuralNetwork,
        build: Callable[[], Any],
        trial: Callable[[Any], Forward],
        check: Callable[[Any, Forward], Any],
    ) -> None:
        self._problem = problem
        self._name = problem.model
        self._build = build
        self._trial = trial
        self.device = _device(problem.device)
        self.draws: dict[bool, bool] = {}
        self.activations = 0
        self.recomputes = False

        # A checkpoint gives this warning even in evaluation, where it is harmless. For training,
        # `_connect_gradients` checks which parameters get a gradient.
        warnings.filterwarnings("ignore", "None of the inputs have requires_grad")
        module = run_seeded(0, self.device, partial(self._inspect, check))
        self.has_half_precision = any(
            parameter.dtype.itemsize < _FLOAT32_BYTES for parameter in module.parameters()
        )
        for warning in _warnings(module, self.buffers):
            logger.warning("%s: %s", self._name, warning)

        parameters = _trainable(module)
        self._shapes = {
            name: tuple(parameter.shape)
            for name, parameter in module.named_parameters()
            if parameter.requires_grad
        }
        self.lengths = [parameter.numel() for parameter in parameters]
        self.dimension: int = sum(self.lengths)

        # The template and idle replicas have empty trainable parameters, to save memory.
        self._empty_values = [parameter.new_empty(0) for parameter in parameters]
        _set_values(parameters, self._empty_values)
        self._template = module
        self._idle: list[Replica] = []

    def initial(self, seed: int) -> Vector:
        """The flat parameters of a new module that is initialized from this seed."""
        # The first result of `_initialize` is the module.
        parameters = _trainable(run_seeded(seed, self.device, self._initialize)[0])
        return np.concatenate([tensor.detach().float().numpy().ravel() for tensor in parameters])

    def values(self, model: Vector) -> Tensors:
        """Copy the flat vector into tensors with the module's shapes and dtypes."""
        values = []
        parts = (part for _, part in views(self._shapes, model))
        for part, empty in zip(parts, self._empty_values, strict=True):
            # Copy, because an unaligned view can change floating-point rounding.
            value = _empty_aligned(part.shape)
            with np.errstate(over="ignore"):  # if the model diverges
                value.numpy()[...] = part
            values.append(value.to(empty))
        return values

    @contextmanager
    def replica(
        self, values: Tensors, *, training: bool, buffers: Vector | None = None
    ) -> Iterator[Replica]:
        """Borrow a replica with these parameters and buffers (default: the initial buffers)."""
        try:
            replica = self._idle.pop()
        except IndexError:
            replica = self._new_replica()
        if replica.training != training:
            self._set_mode(replica.module, training=training)
            replica.training = training
        _set_values(replica.parameters, values)
        if buffers is None:
            buffers = self.buffers.initial
        self.buffers.write(replica.module, buffers)

        try:
            yield replica
        finally:
            _set_values(replica.parameters, self._empty_values)
            self._idle.append(replica)

    def _new_replica(self) -> Replica:
        """Copy the template, but share the tensors that never change."""
        tensors = list(self._template.parameters())
        for name, buffer in self._template.named_buffers():
            if name not in self.buffers.names:
                tensors.append(buffer)

        # deepcopy treats the objects in its memo as copied already.
        memo = {id(tensor): tensor for tensor in tensors if not tensor.requires_grad}
        module = deepcopy(self._template, memo)
        return Replica(module, _trainable(module))

    def _initialize(self) -> tuple[Any, Snapshot, Forward]:
        """Build a module on the CPU, record its buffers, and run its first forward pass."""
        module = new_module(self._name, self._build).cpu()
        dtypes = {tensor.dtype for tensor in (*module.parameters(), *module.buffers())}
        trained_dtypes = {parameter.dtype for parameter in _trainable(module)}
        # Small gradients become 0 in float16.
        if torch.float64 in dtypes or torch.float16 in trained_dtypes:
            module.float()
        self._set_mode(module, training=True)
        return module, snapshot(module), self._trial(module)

    def _set_mode(self, module: Any, *, training: bool) -> None:
        if not isinstance(self._problem, Pretrained):
            module.train(training)
            return

        # A pretrained model has separate settings for dropout and for BatchNorm.
        module.train(training and self._problem.dropout)
        for layer in module.modules():
            if getattr(layer, "track_running_stats", False):
                layer.training = training and self._problem.trains_batch_norm

    def _inspect(self, check: Callable[[Any, Forward], Any]) -> Any:
        """Build and test a module, record its properties, and return it in evaluation mode."""
        module, new_buffers, _ = self._initialize()
        self._connect_gradients(module)
        example = self._trial(module)

        before = snapshot(module)
        with self._counting_activations(module):
            trained = self._try_mode(module, training=True)
        evaluated = self._try_mode(module, training=False)
        self.buffers = FlatBuffers(self._name, module, new_buffers, [before, trained, evaluated])

        if not _trainable(module):
            raise setting_error("model", self._name, "has no trainable parameters", "missing")
        self.traits = check(module, example)
        module.zero_grad()
        self.output_shape = tuple(getattr(example.outputs, "shape", ()))
        if self._untrained:
            problem = "these trainable parameters got no gradient from a trial batch"
            fix = "use them in the loss, or freeze them"
            _warn_once(f"{self._name}: {problem}: {join_names(self._untrained)}; {fix}")
        return module.to(self.device)

    def _try_mode(self, module: Any, *, training: bool) -> Snapshot:
        """Run the example batch in one mode, set `draws`, and return the resulting buffers."""
        # Run without gradients. A module may cache tensors from these last passes, and deepcopy
        # fails on a cached tensor that is part of a gradient graph.
        with torch.no_grad():
            rng_state = torch.get_rng_state()
            self._set_mode(module, training=training)
            compute_loss = self._trial(module).loss
            with suppress(Exception):  # `check` reports errors
                compute_loss()
            self.draws[training] = not torch.equal(rng_state, torch.get_rng_state())
            return snapshot(module)

    @contextmanager
    def _counting_activations(self, module: Any) -> Iterator[None]:
        """Add the output sizes of the module's innermost layers to `activations`."""

        def count(_layer: Any, _inputs: Any, outputs: Any) -> None:
            if torch.is_tensor(outputs):
                self.activations += outputs.numel()

        with ExitStack() as hooks:
            for layer in _hookable_layers(module):
                if not list(layer.children()):
                    hooks.enter_context(layer.register_forward_hook(count))
            yield

    def _connect_gradients(self, module: Any) -> None:
        """Find the trainable parameters that get no gradient, after trying to connect them.

        A reentrant checkpoint trains its layers only if one of its inputs requires a gradient.
        Hooks therefore make the module's inputs and embeddings require one. They stay in place only
        if more parameters get a gradient with them.
        """
        self._untrained = self._without_gradient(module)
        if not self._untrained or isinstance(module, torch.jit.ScriptModule):
            return

        embeddings = [layer for layer in module.modules() if isinstance(layer, _EMBEDDINGS)]
        hooks = [layer.register_forward_hook(_track_output) for layer in embeddings]
        hooks.append(module.register_forward_pre_hook(_track_inputs))
        still_untrained = self._without_gradient(module)
        if len(still_untrained) < len(self._untrained):
            self._untrained = still_untrained
        else:
            for hook in hooks:
                hook.remove()

    def _without_gradient(self, module: Any) -> list[str]:
        """Run a backward pass, and name the trainable parameters that it does not reach.

        Also sets `recomputes` if the backward pass calls a layer.
        """

        def record_call(_layer: Any, _inputs: Any) -> None:
            self.recomputes = True

        with suppress(Exception), ExitStack() as hooks:  # `check` reports errors
            loss = self._trial(module).loss()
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


def _hookable_layers(module: Any) -> list[Any]:
    return [layer for layer in module.modules() if not isinstance(layer, torch.jit.ScriptModule)]


def _track_inputs(_layer: Any, inputs: tuple[Any, ...]) -> tuple[Any, ...]:
    return tuple(_with_gradient_tracking(value) for value in inputs)


def _track_output(_layer: Any, _inputs: Any, output: Any) -> Any:
    return _with_gradient_tracking(output)


def _with_gradient_tracking(value: Any) -> Any:
    """Return an equal tensor that requires a gradient; values other than floats are unchanged."""
    is_float = torch.is_tensor(value) and value.is_floating_point()
    return value + value.new_zeros((), requires_grad=True) if is_float else value


def _warnings(module: Any, trained: FlatBuffers) -> Iterator[str]:
    is_old_cpu = torch.backends.cpu.get_cpu_capability() in ("DEFAULT", "AVX2")
    cpu_dtypes = {parameter.dtype for parameter in module.parameters() if parameter.is_cpu}
    if is_old_cpu and torch.bfloat16 in cpu_dtypes:
        yield 'bfloat16 can be ten times slower on this CPU; set [problem] dtype = "float32"'

    variances = [buffer for name, buffer in module.named_buffers() if name.endswith("running_var")]
    are_frozen = bool(variances) and not trained.names
    if are_frozen and all((variance == 1).all() for variance in variances):
        yield "BatchNorm statistics are untrained and frozen; use a pretrained model or train them"


def has_layer(name: str, kind: str) -> bool:
    """Return True if a custom module has a layer whose PyTorch class name contains `kind`.

    `name` is the reference FILE.py:FUNCTION that builds the module, and `kind` is a text such as
    "Embedding" or "2d".
    """
    class_names = _layer_classes(name, loaded_function(name))
    return any(kind in class_name for class_name in class_names)


@lru_cache(16)
def _layer_classes(name: str, build: Callable[[], Any]) -> set[str]:
    """The names of the PyTorch classes that a module's layers derive from."""
    module = run_seeded(0, torch.device("cpu"), partial(new_module, name, build))
    names: set[str] = set()
    for layer in module.modules():
        names.update(base.__name__ for base in type(layer).__mro__ if "torch." in base.__module__)
        names.add(getattr(layer, "original_name", ""))  # the class before TorchScript compiled it
    return names


def new_module(name: str, build: Callable[[], Any]) -> Any:
    """Call `build`; raises ConfigError if it fails or does not return a module."""
    try:
        module = build()
    except ConfigError:
        raise
    except Exception as error:
        if isinstance(error, ModuleNotFoundError) and error.name in EXTRA_MODULES:
            raise  # `importing_extra` names the package to install
        reason = f"raised {type(error).__name__}: {error}"
        raise setting_error("model", name, reason, "failed") from error
    if not isinstance(module, torch.nn.Module):
        reason = f"returned {module!r} instead of a torch.nn.Module"
        raise setting_error("model", name, reason, "wrong-type")
    return module


def run_seeded(seed: int, device: Any, function: Callable[[], T], threads: int = 1) -> T:
    """Call a function with PyTorch's global generators seeded, and restore them afterwards.

    All such calls run one after another in a dedicated thread, because the generators are shared.

    Args:
        seed: The seed of the generators.
        device: The `torch.device`. On a GPU, its generator is seeded too.
        function: The function to call, whose result is returned.
        threads: The number of threads that PyTorch may use during the call.
    """
    gpus = [torch.cuda.current_device()] if device.type == "cuda" else []

    def run() -> T:
        use_torch_threads(threads)
        with torch.random.fork_rng(gpus):
            torch.default_generator.manual_seed(seed)
            if gpus:
                torch.cuda.manual_seed(seed)
            return function()

    return _random_draws_pool().submit(run).result()


def _device(name: str) -> Any:
    if name == "auto":
        name = "cuda" if torch.cuda.is_available() else "cpu"
    if name != "cpu" and not torch.cuda.is_available():
        raise setting_error("device", name, 'is not available; use "cpu" or "auto"', "unavailable")
    return torch.device(name)


def _empty_aligned(shape: tuple[int, ...]) -> Any:
    """Like `torch.empty`, but allocated by numpy, whose huge pages cause fewer page faults."""
    length = math.prod(shape)
    memory = np.empty(length + _ALIGNMENT // _FLOAT32_BYTES, np.float32)
    bytes_to_boundary = -memory.ctypes.data % _ALIGNMENT
    start = bytes_to_boundary // _FLOAT32_BYTES
    return torch.from_numpy(memory[start : start + length].reshape(shape))


def checksum(parameters: Tensors) -> int:
    """A cheap, non-cryptographic hash of the parameters."""
    total = 0
    for parameter in parameters:
        total += int(parameter.detach().float().view(torch.int32).sum())
    return total % 2**64


def _trainable(module: Any) -> Tensors:
    return [parameter for parameter in module.parameters() if parameter.requires_grad]


def _set_values(parameters: Tensors, values: Tensors) -> None:
    for parameter, value in zip(parameters, values, strict=True):
        parameter.grad = None
        parameter.data = value
