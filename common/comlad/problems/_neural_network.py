"""The settings that all neural networks share. This module does not import PyTorch."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Annotated, ClassVar, Literal

import numpy as np

from comlad.config import PositiveInt, install_advice, is_reference
from comlad.errors import ConfigError, ErrorCode, brief
from comlad.problems.datasets import Arrays, SampleData
from comlad.system.gpus import describe_gpu

_is_launcher = ContextVar("is_launcher", default=False)


@dataclass(frozen=True, slots=True, kw_only=True)
class NeuralNetwork(SampleData):
    """The base class of problems that run on PyTorch.

    Args:
        device: "cpu", "cuda", or "auto" to use a GPU if there is one. Networked and simulated runs
            are bitwise identical only on the CPU. A custom `loss` or `metric` receives CPU tensors,
            unless it works only with GPU tensors.
        all_cores: Use all cores for each gradient, which suits a host with a single device.
            Floating-point rounding then depends on the number of cores.
        micro_batch: The maximum number of samples per forward pass, in training and evaluation
            (default: 128; up to 2,048 for a small model, and fewer if the activations would exceed
            2^26 values). It affects only speed, memory, rounding and dropout masks. Batches are not
            split if samples interact, as in BatchNorm. On a GPU, a split batch needs memory for one
            more float32 copy of the trainable parameters.
        metric: A custom metric, FILE.py:FUNCTION. It takes the outputs and labels of all evaluated
            held-out samples at once, and returns a number or a dictionary of named numbers, which
            replace built-in metrics of the same name. Only the server needs it.
    """

    EVALUATION_KEYS: ClassVar[tuple[str, ...]] = (*SampleData.EVALUATION_KEYS, "metric")
    MODULES: ClassVar[tuple[str, ...]] = ("torch",)  # the optional packages that devices import

    model: str
    device: Literal["auto", "cpu", "cuda"] = "auto"
    all_cores: bool = False
    micro_batch: PositiveInt | None = None
    metric: Annotated[str, is_reference, "must be FILE.py:FUNCTION"] | None = None

    def gpu_count(self) -> int:
        """The number of GPUs that the network may use. Counting them allocates nothing there."""
        with importing_extra():
            import torch

        if self.device == "cpu" or not torch.cuda.is_available():
            return 0
        return int(torch.cuda.device_count())

    def is_kept_off_gpu(self) -> bool:
        """Return True if the run uses a GPU, but this process must not; see `as_launcher`."""
        return _is_launcher.get() and self.gpu_count() > 0

    def describe_hardware(self) -> str:
        """Say where this process computes, such as "GPU 2"."""
        if self.gpu_count():
            return describe_gpu(0)
        return "the CPU" if self.device == "cpu" else "the CPU, because PyTorch finds no GPU"

    def preprocessed(self, arrays: Arrays) -> Arrays:
        """Convert float64 arrays to float32, except for the labels of a custom loss."""
        converted = dict(arrays)
        for name, array in arrays.items():
            is_raw = name == "labels" and self.has_raw_labels()
            if array.dtype == np.float64 and not is_raw:
                converted[name] = array.astype(np.float32)
        return converted


@contextmanager
def as_launcher(is_launcher: bool = True) -> Iterator[None]:
    """Build all networks on the CPU in this block, because other processes will train them.

    A launcher only checks a network, but CUDA would keep its GPU memory until the process exits.
    """
    token = _is_launcher.set(is_launcher)
    try:
        yield
    finally:
        _is_launcher.reset(token)


def setting_error(
    key: str, value: object, problem: str, code: ErrorCode = "invalid-value"
) -> ConfigError:
    """An error about one setting, such as: model 'net.py:build' has no trainable parameters."""
    return ConfigError(f"{key} {brief(value)} {problem}", key=key, code=code)


@contextmanager
def blaming(key: str, value: object, problem: str, code: ErrorCode = "failed") -> Iterator[None]:
    """Report any exception in the block as a ConfigError about the setting `key`.

    The message has the form of `setting_error`, and ends with the first line of the exception.
    """
    try:
        yield
    except Exception as error:
        lines = str(error).strip().splitlines()
        reason = lines[0] if lines else type(error).__name__
        raise setting_error(key, value, f"{problem} ({reason})", code) from error


@contextmanager
def importing_extra() -> Iterator[None]:
    """Turn a missing PyTorch into a ConfigError that says how to install it."""
    try:
        yield
    except ModuleNotFoundError as error:
        if error.name != "torch":
            raise
        message = f"the model requires PyTorch; {install_advice('torch')}"
        raise ConfigError(message, key="model", code="not-installed") from error
