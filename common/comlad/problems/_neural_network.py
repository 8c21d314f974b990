"""The problem that trains a neural network. It imports PyTorch only when it needs it."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Annotated, ClassVar, Literal

import numpy as np

from comlad.config.checks import require_packages
from comlad.config.fields import PositiveInt
from comlad.plugins.files import is_reference
from comlad.problems._interface import Objective
from comlad.problems.datasets import Arrays, Data, SampleData
from comlad.system.gpus import describe_gpu

_is_launcher = ContextVar("is_launcher", default=False)


@dataclass(frozen=True, slots=True, kw_only=True)
class Torch(SampleData):
    """A PyTorch neural network.

    With the default subset weighting `weights = "equal"`, f_k(x) is the mean loss of subset k. The
    reported loss is the mean over all training samples. The model x contains the trainable
    parameters in `named_parameters()` order, and starts from the module's own initialization.

    The module receives float32 batches, or bfloat16 if its parameters are bfloat16. Images have the
    shape (B, channels, height, width), and uint8 pixels are scaled to [0, 1]. Float samples are not
    reshaped into images for a custom module that has neither 2-D layers nor GroupNorm. Tabular
    features are standardized unless the module has an embedding layer.

    Args:
        model: "cnn" or "mlp", which adapt to the data's shape and classes; or FILE.py:FUNCTION,
            which returns a torch.nn.Module.
        loss: "cross-entropy"; "mse" (mean squared error) for a regression; or FILE.py:FUNCTION,
            which takes the outputs and labels of a batch and returns their mean loss as a scalar.
            The function receives whole batches, with rows in any order. Labels are converted to
            class indices only if they are names or if `classes` is set.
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

    model: str = "cnn"
    device: Literal["auto", "cpu", "cuda"] = "auto"
    all_cores: bool = False
    micro_batch: PositiveInt | None = None
    metric: Annotated[str, is_reference, "must be FILE.py:FUNCTION"] | None = None
    loss: str = "cross-entropy"

    def __post_init__(self) -> None:
        SampleData.__post_init__(self)
        if self.loss != "cross-entropy":
            self._forbid(("class_weights",), 'can only be set with loss = "cross-entropy"')

    def is_regression(self) -> bool:
        return self.loss == "mse"

    def has_raw_labels(self) -> bool:
        return self.loss not in ("cross-entropy", "mse")

    def standardizes(self, shape: tuple[int, ...]) -> bool:
        if self.standardize is None and len(shape) == 1 and is_reference(self.model):
            require_packages("the model", "torch", key="model")
            from comlad.problems._pytorch.network import has_layer

            return not has_layer(self.model, "Embedding")
        return SampleData.standardizes(self, shape)

    def objective(self, data: Data) -> Objective:
        require_packages("the model", "torch", key="model")
        from comlad.problems._pytorch.objective import TorchObjective

        return TorchObjective(
            data,
            model=self.model,
            loss=self.loss,
            metric=self.metric,
            device="cpu" if self.is_kept_off_gpu() else self.device,
            all_cores=self.all_cores,
            micro_batch=self.micro_batch,
        )

    def gpu_count(self) -> int:
        """The number of GPUs that the network may use. Counting them allocates nothing there."""
        require_packages("the model", "torch", key="model")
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
