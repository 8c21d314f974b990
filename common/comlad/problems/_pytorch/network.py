"""A PyTorch module as a function of a flat vector of parameters."""

import logging
import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from copy import deepcopy
from dataclasses import dataclass
from functools import lru_cache, partial
from typing import Any, NamedTuple, TypeVar

import numpy as np
import torch
from numpy.typing import NDArray

from comlad.config import invalid, loaded_function, require
from comlad.errors import ConfigError
from comlad.problems._pretrained import Pretrained
from comlad.problems._protocol import Vector
from comlad.problems._torch import EXTRA_MODULES, NeuralNetwork
from comlad.process.allocator import MAX_KEPT_BYTES
from comlad.process.threads import lasting_pool, use_torch_threads

logger = logging.getLogger(__name__)

T = TypeVar("T")
Tensors = Sequence[Any]

# PyTorch's tensors begin at multiples of so many bytes.
_ALIGNED = 64
# All threads of a process share PyTorch's generators: what draws from them runs in this one.
_DRAWS = lasting_pool(1, "torch-draws")


class Forward(NamedTuple):
    """A batch that has passed through a module: its outputs, its labels, and their mean loss."""

    outputs: Any
    targets: Any
    loss: Callable[[], Any]


@dataclass(slots=True)
class Replica:
    """A copy of a module with its trainable parameters, for one thread at a time."""

    module: Any
    parameters: Tensors
    training: bool = False


class Network:
    """Copies of a module that share the values of their parameters.

    Frozen parameters and buffers are the same in all processes: they are initialised from seed 0.
    They keep their types, and exist once for all copies.

    Args:
        problem: The keys.
        build: Returns a new module.
        trial: Passes an example through a module on the CPU, which initialises lazy layers and
            shows whether the module draws random numbers.
        check: Gets the module, set to evaluate, and the result of a trial with gradients; raises an
            error if they are not as they must be.

    Attributes:
        dimension: Q, the number of trainable parameters.
        draws: Whether the module draws random numbers, as dropout does: in evaluation, at False,
            and in training, at True.
        output_shape: Of the outputs for the example.
        activations: The number of outputs of all layers for the example.
        has_short_floats: Whether a parameter has fewer than 32 bits.
        traits: The result of `check`.

    Raises:
        ConfigError: The module fails on the example, or changes state of its own in training.
    """

    def __init__(
        self,
        problem: NeuralNetwork,
        build: Callable[[], Any],
        trial: Callable[[Any], Forward],
        check: Callable[[Any, Forward], Any],
    ) -> None:
        self._problem, self._name, self._build, self._trial = problem, problem.model, build, trial
        self.device = _device(problem.device)
        self.draws: dict[bool, bool] = {}
        self.activations = 0
        module = draw(0, self.device, partial(self._examined, check))
        self.has_short_floats = any(x.dtype.itemsize < 4 for x in module.parameters())
        for warning in _warnings(module):
            logger.warning("%s: %s", self._name, warning)
        parameters = _trainable(module)
        self._shapes = [tuple(parameter.shape) for parameter in parameters]
        self.lengths = [parameter.numel() for parameter in parameters]
        self.dimension: int = sum(self.lengths)
        self._no_values = [parameter.new_empty(0) for parameter in parameters]
        _set_values(parameters, self._no_values)
        self._template = module
        self._idle: list[Replica] = []

    def initial(self, seed: int) -> NDArray[np.float32]:
        """The parameters of a new module that is initialised from a seed."""
        parameters = _trainable(draw(seed, self.device, self._initialised)[0])
        return np.concatenate([p.detach().float().numpy().ravel() for p in parameters])

    def values(self, model: Vector) -> Tensors:
        """The parameters as tensors of the module's types, a copy of the flat vector."""
        values, start = [], 0
        for shape, length, empty in zip(self._shapes, self.lengths, self._no_values, strict=True):
            # Not a view, whose address would not be aligned: that can change the last bits.
            value = _aligned(shape) if 4 * length >= MAX_KEPT_BYTES else torch.empty(shape)
            with np.errstate(over="ignore"):  # if the model diverges
                value.numpy()[...] = model[start : start + length].reshape(shape)
            values.append(value.to(empty))
            start += length
        return values

    @contextmanager
    def replica(self, values: Tensors, *, training: bool) -> Iterator[Replica]:
        """A module with these parameters, which no other thread uses in the meantime."""
        try:
            replica = self._idle.pop()
        except IndexError:
            tensors = *self._template.parameters(), *self._template.buffers()
            module = deepcopy(self._template, {id(x): x for x in tensors if not x.requires_grad})
            replica = Replica(module, _trainable(module))
        if replica.training != training:
            self._set_mode(replica.module, training)
            replica.training = training
        _set_values(replica.parameters, values)
        try:
            yield replica
        finally:
            _set_values(replica.parameters, self._no_values)
            self._idle.append(replica)

    def state(self, model: Vector) -> dict[str, NDArray[Any]]:
        """The arrays of `state_dict()`, with frozen parameters and buffers."""
        with self.replica(self.values(model), training=False) as replica:
            state = replica.module.state_dict()
        return {
            name: np.asarray(_with_numpy_type(value.cpu()).numpy(), order="C")
            for name, value in state.items()
            if torch.is_tensor(value)
        }

    def _initialised(self) -> tuple[Any, Forward]:
        """A new module on the CPU, and its first trial."""
        module = new_module(self._name, self._build).cpu()
        types = {x.dtype for x in (*module.parameters(), *module.buffers())}
        # Small gradients become 0 in float16.
        if torch.float64 in types or any(x.dtype == torch.float16 for x in _trainable(module)):
            module.float()
        self._set_mode(module, True)
        self._refuse_running_statistics(module)
        return module, self._trial(module)

    def _set_mode(self, module: Any, training: bool) -> None:
        if not isinstance(self._problem, Pretrained):
            module.train(training)
            return
        module.train(training and self._problem.dropout)
        for part in module.modules():
            if getattr(part, "track_running_stats", False):
                part.eval()

    def _examined(self, check: Callable[[Any, Forward], Any]) -> Any:
        """A new module that is set to evaluate; sets the attributes that trials show."""

        def count(_layer: Any, _inputs: Any, outputs: Any) -> None:
            self.activations += outputs.numel() if torch.is_tensor(outputs) else 0

        module, example = self._initialised()
        buffers = _buffers(module)
        layers = [x for x in module.modules() if not isinstance(x, torch.jit.ScriptModule)]
        hooks = [x.register_forward_hook(count) for x in layers if not list(x.children())]
        # Last without gradients: tensors that the module keeps could not be copied with them.
        with torch.no_grad():
            for training in (True, False):
                state = torch.get_rng_state()
                self._set_mode(module, training)
                self._trial(module)
                self.draws[training] = not torch.equal(state, torch.get_rng_state())
                while hooks:
                    hooks.pop().remove()
        for name, value in _buffers(module).items():
            if name not in buffers or not torch.equal(value, buffers[name]):
                requirement = f"must not change its buffer {name} in training: devices share none"
                raise invalid("model", self._name, requirement)
        requirement = "must have parameters that can be trained"
        require(len(_trainable(module)) > 0, "model", self._name, requirement)
        self.traits = check(module, example)
        module.zero_grad()
        self.output_shape = tuple(getattr(example.outputs, "shape", ()))
        return module.to(self.device)

    def _refuse_running_statistics(self, module: Any) -> None:
        for name, part in module.named_modules():
            if part.training and getattr(part, "track_running_stats", False):
                requirement = (
                    f"{name or 'it'} is a {type(part).__name__} with running statistics, which "
                    "devices do not share: must be GroupNorm, or have track_running_stats=False"
                )
                raise invalid("model", self._name, requirement)


def _warnings(module: Any) -> Iterator[str]:
    is_old = torch.backends.cpu.get_cpu_capability() in ("DEFAULT", "AVX2")
    if is_old and any(x.is_cpu and x.dtype == torch.bfloat16 for x in module.parameters()):
        yield 'bfloat16 can take ten times as long on this CPU as [problem] dtype = "float32"'
    variances = [x for name, x in module.named_buffers() if name.endswith("running_var")]
    if variances and all(bool((x == 1).all()) for x in variances):
        yield "BatchNorm has no statistics and gets none: must be pretrained, or be GroupNorm"


def has_embedding(model: str) -> bool:
    """Check whether the module of FILE.py:FUNCTION looks up codes, which must not be scaled."""
    return _has_embedding(model, loaded_function(model))


@lru_cache(16)
def _has_embedding(name: str, build: Callable[[], Any]) -> bool:
    return looks_up_codes(draw(0, torch.device("cpu"), partial(new_module, name, build)))


def looks_up_codes(module: Any) -> bool:
    kinds = torch.nn.Embedding, torch.nn.EmbeddingBag
    return any(isinstance(part, kinds) for part in module.modules())


def new_module(name: str, build: Callable[[], Any]) -> Any:
    try:
        module = build()
    except ConfigError:
        raise
    except Exception as error:
        if isinstance(error, ModuleNotFoundError) and error.name in EXTRA_MODULES:
            raise
        requirement = f"must return a torch.nn.Module ({type(error).__name__}: {error})"
        raise invalid("model", name, requirement) from error
    if not isinstance(module, torch.nn.Module):
        raise invalid("model", name, f"returned {module!r}: must return a torch.nn.Module")
    return module


def draw(seed: int, device: Any, function: Callable[[], T], threads: int = 1) -> T:
    """Call a function that draws from PyTorch's global generators, which are restored."""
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
    requirement = "PyTorch finds no GPU here: must be 'cpu' or 'auto'"
    require(name == "cpu" or torch.cuda.is_available(), "device", name, requirement)
    return torch.device(name)


def _aligned(shape: tuple[int, ...]) -> Any:
    """Like `torch.empty`, but in numpy's memory, whose huge pages cause few page faults."""
    length = math.prod(shape)
    memory = np.empty(length + _ALIGNED // 4, np.float32)
    start = -memory.ctypes.data % _ALIGNED // 4
    return torch.from_numpy(memory[start : start + length].reshape(shape))


def _with_numpy_type(value: Any) -> Any:
    return value.float() if value.is_floating_point() and value.element_size() < 4 else value


def checksum(parameters: Tensors) -> int:
    """A number that almost surely changes with the parameters."""
    return sum(int(value.detach().float().view(torch.int32).sum()) for value in parameters) % 2**64


def _trainable(module: Any) -> Tensors:
    return [parameter for parameter in module.parameters() if parameter.requires_grad]


def _set_values(parameters: Tensors, values: Tensors) -> None:
    for parameter, value in zip(parameters, values, strict=True):
        parameter.data = value


def _buffers(module: Any) -> dict[str, Any]:
    return {name: buffer.clone() for name, buffer in module.named_buffers()}


def first_line(error: Exception) -> str:
    return next(iter(str(error).strip().splitlines()), type(error).__name__)
