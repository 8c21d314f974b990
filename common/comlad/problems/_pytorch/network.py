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
from comlad.errors import ConfigError, listed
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
_ALIGNED = 64
# All threads share PyTorch's global generators, so all random draws run in this one thread.
_DRAWS = fork_safe_pool(1, "torch-draws")


class Forward(NamedTuple):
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

    `trial` runs an example batch through a module on the CPU, which initializes lazy layers.
    `check` validates the module (in evaluation mode) and a forward pass with gradients; its result
    becomes `traits`. `output_shape` is the shape of the outputs for the example batch.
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
        self.draws: dict[bool, bool] = {}  # by training mode: the module uses random numbers
        self.activations = 0  # the total number of layer outputs for the example batch
        self.recomputes = False  # the backward pass runs layers again (gradient checkpointing)
        # PyTorch warns of this even in evaluation; `_connect_gradients` checks the gradients.
        warnings.filterwarnings("ignore", "None of the inputs have requires_grad")
        module = run_seeded(0, self.device, partial(self._inspect, check))
        self.has_half_precision = any(x.dtype.itemsize < 4 for x in module.parameters())
        for warning in _warnings(module, self.buffers):
            logger.warning("%s: %s", self._name, warning)
        parameters = _trainable(module)
        self._shapes = {k: tuple(x.shape) for k, x in module.named_parameters() if x.requires_grad}
        self.lengths = [parameter.numel() for parameter in parameters]
        self.dimension: int = sum(self.lengths)
        self._no_values = [parameter.new_empty(0) for parameter in parameters]
        _set_values(parameters, self._no_values)
        self._template = module
        self._idle: list[Replica] = []

    def initial(self, seed: int) -> Vector:
        """The flat parameters of a new module that is initialized from this seed."""
        parameters = _trainable(run_seeded(seed, self.device, self._initialize)[0])
        return np.concatenate([p.detach().float().numpy().ravel() for p in parameters])

    def values(self, model: Vector) -> Tensors:
        """Copy the flat vector into tensors with the module's shapes and dtypes."""
        values = []
        for (_, part), empty in zip(views(self._shapes, model), self._no_values, strict=True):
            # Copy, because an unaligned view can change floating-point rounding.
            value = _aligned(part.shape)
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
            fixed = [x for k, x in self._template.named_buffers() if k not in self.buffers.names]
            tensors = *self._template.parameters(), *fixed
            module = deepcopy(self._template, {id(x): x for x in tensors if not x.requires_grad})
            replica = Replica(module, _trainable(module))
        if replica.training != training:
            self._set_mode(replica.module, training)
            replica.training = training
        _set_values(replica.parameters, values)
        self.buffers.write(replica.module, self.buffers.initial if buffers is None else buffers)
        try:
            yield replica
        finally:
            _set_values(replica.parameters, self._no_values)
            self._idle.append(replica)

    def _initialize(self) -> tuple[Any, Snapshot, Forward]:
        """Build a module on the CPU, record its buffers, and run its first forward pass."""
        module = new_module(self._name, self._build).cpu()
        types = {x.dtype for x in (*module.parameters(), *module.buffers())}
        # Small gradients become 0 in float16.
        if torch.float64 in types or any(x.dtype == torch.float16 for x in _trainable(module)):
            module.float()
        self._set_mode(module, True)
        return module, snapshot(module), self._trial(module)

    def _set_mode(self, module: Any, training: bool) -> None:
        if not isinstance(self._problem, Pretrained):
            module.train(training)
            return
        module.train(training and self._problem.dropout)
        for part in module.modules():
            if getattr(part, "track_running_stats", False):
                part.training = training and self._problem.trains_batch_norm

    def _inspect(self, check: Callable[[Any, Forward], Any]) -> Any:
        """Build and test a module, record its properties, and return it in evaluation mode."""

        def count(_layer: Any, _inputs: Any, outputs: Any) -> None:
            self.activations += outputs.numel() if torch.is_tensor(outputs) else 0

        module, new, _ = self._initialize()
        self._connect_gradients(module)
        example = self._trial(module)
        trials = [snapshot(module)]
        layers = [x for x in module.modules() if not isinstance(x, torch.jit.ScriptModule)]
        hooks = [x.register_forward_hook(count) for x in layers if not list(x.children())]
        # Run the last passes without gradients: deepcopy fails on cached tensors that have them.
        with torch.no_grad():
            for training in (True, False):
                state = torch.get_rng_state()
                self._set_mode(module, training)
                loss = self._trial(module).loss
                with suppress(Exception):  # `check` reports errors
                    loss()
                self.draws[training] = not torch.equal(state, torch.get_rng_state())
                while hooks:
                    hooks.pop().remove()
                trials.append(snapshot(module))
        self.buffers = FlatBuffers(self._name, module, new, trials)
        if not _trainable(module):
            raise setting_error("model", self._name, "has no trainable parameters", "missing")
        self.traits = check(module, example)
        module.zero_grad()
        self.output_shape = tuple(getattr(example.outputs, "shape", ()))
        if self._untrained:
            problem = "these trainable parameters got no gradient from a trial batch"
            fix = "use them in the loss, or freeze them"
            _warn_once(f"{self._name}: {problem}: {listed(self._untrained)}; {fix}")
        return module.to(self.device)

    def _connect_gradients(self, module: Any) -> None:
        """Find the trainable parameters that get no gradient, after trying to connect them.

        A reentrant checkpoint trains its layers only if one of its inputs requires a gradient.
        """
        self._untrained = self._without_gradient(module)
        if self._untrained and not isinstance(module, torch.jit.ScriptModule):
            tables = [x for x in module.modules() if isinstance(x, _EMBEDDINGS)]
            hooks = [x.register_forward_hook(lambda _, __, y: _tracked(y)) for x in tables]
            hooks.append(module.register_forward_pre_hook(lambda _, x: tuple(map(_tracked, x))))
            if len(remaining := self._without_gradient(module)) < len(self._untrained):
                self._untrained = remaining
                hooks = []
            for hook in hooks:
                hook.remove()

    def _without_gradient(self, module: Any) -> list[str]:
        """Run a backward pass, and name the trainable parameters that it does not reach."""
        calls: list[Any] = []
        with suppress(Exception), ExitStack() as hooks:  # `check` reports errors
            loss = self._trial(module).loss()
            for x in module.modules():
                if not isinstance(x, torch.jit.ScriptModule):
                    hooks.enter_context(x.register_forward_pre_hook(lambda x, _: calls.append(x)))
            loss.backward()
        self.recomputes |= bool(calls)
        names = [k for k, x in module.named_parameters() if x.requires_grad and x.grad is None]
        module.zero_grad()
        return names


def _tracked(value: Any) -> Any:
    """The same value; a float tensor now requires a gradient."""
    is_float = torch.is_tensor(value) and value.is_floating_point()
    return value + value.new_zeros((), requires_grad=True) if is_float else value


def _warnings(module: Any, trained: FlatBuffers) -> Iterator[str]:
    is_old = torch.backends.cpu.get_cpu_capability() in ("DEFAULT", "AVX2")
    if is_old and any(x.is_cpu and x.dtype == torch.bfloat16 for x in module.parameters()):
        yield 'bfloat16 can be ten times slower on this CPU; set [problem] dtype = "float32"'
    variances = [x for name, x in module.named_buffers() if name.endswith("running_var")]
    if variances and not trained.names and all(bool((x == 1).all()) for x in variances):
        yield "BatchNorm statistics are untrained and frozen; use a pretrained model or train them"


def has_layer(name: str, kind: str) -> bool:
    """Return True if the module of FILE.py:FUNCTION has a layer with `kind` in its class name."""
    return any(kind in each for each in _layer_classes(name, loaded_function(name)))


@lru_cache(16)
def _layer_classes(name: str, build: Callable[[], Any]) -> set[str]:
    parts = list(run_seeded(0, torch.device("cpu"), partial(new_module, name, build)).modules())
    own = {x.__name__ for part in parts for x in type(part).__mro__ if "torch." in x.__module__}
    return own | {getattr(part, "original_name", "") for part in parts}  # of TorchScript


def new_module(name: str, build: Callable[[], Any]) -> Any:
    try:
        module = build()
    except ConfigError:
        raise
    except Exception as error:
        if isinstance(error, ModuleNotFoundError) and error.name in EXTRA_MODULES:
            raise
        reason = f"raised {type(error).__name__}: {error}"
        raise setting_error("model", name, reason, "failed") from error
    if not isinstance(module, torch.nn.Module):
        reason = f"returned {module!r} instead of a torch.nn.Module"
        raise setting_error("model", name, reason, "wrong-type")
    return module


def run_seeded(seed: int, device: Any, function: Callable[[], T], threads: int = 1) -> T:
    """Call a function with PyTorch's global generators seeded, and restore them afterwards."""
    gpus = [torch.cuda.current_device()] if device.type == "cuda" else []

    def run() -> T:
        use_torch_threads(threads)
        with torch.random.fork_rng(gpus):
            torch.default_generator.manual_seed(seed)
            if gpus:
                torch.cuda.manual_seed(seed)
            return function()

    return _DRAWS().submit(run).result()


def _device(name: str) -> Any:
    if name == "auto":
        name = "cuda" if torch.cuda.is_available() else "cpu"
    if name != "cpu" and not torch.cuda.is_available():
        raise setting_error("device", name, 'is not available; use "cpu" or "auto"', "unavailable")
    return torch.device(name)


def _aligned(shape: tuple[int, ...]) -> Any:
    """Like `torch.empty`, but allocated by numpy, whose huge pages cause fewer page faults."""
    length = math.prod(shape)
    memory = np.empty(length + _ALIGNED // 4, np.float32)
    start = -memory.ctypes.data % _ALIGNED // 4
    return torch.from_numpy(memory[start : start + length].reshape(shape))


def checksum(parameters: Tensors) -> int:
    """A cheap, non-cryptographic hash of the parameters."""
    return sum(int(value.detach().float().view(torch.int32).sum()) for value in parameters) % 2**64


def _trainable(module: Any) -> Tensors:
    return [parameter for parameter in module.parameters() if parameter.requires_grad]


def _set_values(parameters: Tensors, values: Tensors) -> None:
    for parameter, value in zip(parameters, values, strict=True):
        parameter.grad = None
        parameter.data = value
