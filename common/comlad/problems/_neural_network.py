"""The settings of neural networks, and the kind "torch". This module does not import PyTorch."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Annotated, Any, ClassVar, Literal

import numpy as np

from comlad.config import NEEDS_PYTORCH, PositiveInt, is_reference, loaded_function
from comlad.datasets import Arrays, Data, SampleData
from comlad.errors import ConfigError, ErrorCode
from comlad.problems._protocol import Objective
from comlad.problems._scores import HELD_OUT_LOSS

EXTRA_MODULES = ("torch", "huggingface_hub", "peft", "transformers")


@dataclass(frozen=True, slots=True, kw_only=True)
class NeuralNetwork(SampleData):
    """The base class of problems that run on PyTorch.

    Args:
        device: "cpu", "cuda", or "auto" to use a GPU if there is one. Networked and simulated runs
            are bitwise identical only on the CPU.
        all_cores: Use all cores for each gradient, which suits a host with a single device.
            Floating-point rounding then depends on the number of cores.
        micro_batch: The maximum number of samples per forward pass, in training and evaluation
            (default: 128, or fewer if the activations would exceed 2^26 values). It affects
            only rounding and the dropout masks. A module that mixes samples gets whole batches.
        metric: A custom metric, FILE.py:FUNCTION. It takes the outputs and labels of all evaluated
            held-out samples at once, and returns a number or a dictionary of named numbers, which
            replace built-in metrics of the same name. Only the server needs it.
    """

    EVALUATION_KEYS: ClassVar[tuple[str, ...]] = ("test", "metric")

    model: str
    device: Literal["auto", "cpu", "cuda"] = "auto"
    all_cores: bool = False
    micro_batch: PositiveInt | None = None
    metric: Annotated[str, is_reference, "must be FILE.py:FUNCTION"] | None = None

    def preprocessed(self, arrays: Arrays) -> Arrays:
        kept = "labels" if self.has_raw_labels() else None
        return {
            name: array.astype(np.float32) if array.dtype == np.float64 and name != kept else array
            for name, array in arrays.items()
        }

    def custom_metrics(self, outputs: Any, labels: Any) -> dict[str, float]:
        """Evaluate `metric` on the held-out set; a single number is named after the function."""
        if (metric := self.metric) is None:
            return {}
        with blaming("metric", metric, "failed, or returned neither a number nor named numbers"):
            result = loaded_function(metric)(outputs, labels)
            named = result if isinstance(result, Mapping) else {metric.rpartition(":")[2]: result}
            numbers = {str(name): float(value) for name, value in named.items()}
        if taken := {"loss", HELD_OUT_LOSS} & numbers.keys():
            problem = f"uses the name of the built-in metric {min(taken)}; rename it"
            raise setting_error("metric", metric, problem, "conflict")
        return numbers


@dataclass(frozen=True, slots=True, kw_only=True)
class Torch(NeuralNetwork):
    """A PyTorch neural network.

    With the default `weights`, f_k(x) is the mean loss of subset k. The reported loss is the mean
    over all training samples. x contains the trainable parameters in `named_parameters()` order,
    and x_0 is the module's own initialization.

    The module receives float32 batches, or bfloat16 if its parameters are bfloat16. Images have the
    shape (B, channels, height, width), and uint8 pixels are scaled to [0, 1]. For a custom module
    without 2-D layers or GroupNorm, float samples keep their shape. Tabular features are
    standardized unless the module has an embedding layer.

    Args:
        model: "cnn" or "mlp", which adapt to the data's shape and classes; or FILE.py:FUNCTION,
            which returns a torch.nn.Module.
        loss: "cross-entropy"; "mse" (mean squared error) for a regression; or FILE.py:FUNCTION,
            which takes the outputs and labels of a batch and returns their mean loss as a scalar.
            It gets whole batches in any row order, and the labels as they are in the data. They
            become class indices only if they are names or if `classes` is set.
    """

    model: str = "cnn"
    loss: str = "cross-entropy"

    def __post_init__(self) -> None:
        NeuralNetwork.__post_init__(self)
        if self.class_weights is not None and self.loss != "cross-entropy":
            message = 'class_weights can only be set with loss = "cross-entropy"'
            raise ConfigError(message, key="class_weights", code="conflict")

    def is_regression(self) -> bool:
        return self.loss == "mse"

    def has_raw_labels(self) -> bool:
        return self.loss not in ("cross-entropy", "mse")

    def standardizes(self, shape: tuple[int, ...]) -> bool:
        if self.standardize is None and len(shape) == 1 and is_reference(self.model):
            with importing_extra():
                from comlad.problems._pytorch.network import has_layer

                return not has_layer(self.model, "Embedding")
        return SampleData.standardizes(self, shape)

    def objective(self, data: Data) -> Objective:
        with importing_extra():
            from comlad.problems._pytorch.labels import LabelObjective

            return LabelObjective(data, self, self.loss)


def setting_error(
    key: str, value: object, problem: str, code: ErrorCode = "invalid-value"
) -> ConfigError:
    """The error for a model, loss or metric that is unusable: "model 'cnn' PROBLEM"."""
    return ConfigError(f"{key} {value!r} {problem}", key=key, code=code)


@contextmanager
def blaming(key: str, value: object, problem: str, code: ErrorCode = "failed") -> Iterator[None]:
    """Turn any exception into a `setting_error` that quotes the first line of its message."""
    try:
        yield
    except Exception as error:
        reason = next(iter(str(error).strip().splitlines()), type(error).__name__)
        raise setting_error(key, value, f"{problem} ({reason})", code) from error


@contextmanager
def importing_extra() -> Iterator[None]:
    """Turn a missing optional package into a ConfigError that names the packages to install."""
    try:
        yield
    except ModuleNotFoundError as error:
        if error.name not in EXTRA_MODULES:
            raise
        hint = f"requires {error.name}; run pip install transformers peft"
        if error.name == "torch":
            hint = NEEDS_PYTORCH
        raise ConfigError(f"the model {hint}", key="model", code="not-installed") from error
