"""Neural networks: any PyTorch module, from a Python file or built in."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, ClassVar, Literal

import numpy as np
from numpy.typing import NDArray

from comlad.config import NEEDS_PYTORCH, invalid, is_reference, loaded_function, require
from comlad.datasets import Arrays, Data, SampleData
from comlad.errors import ConfigError
from comlad.problems._protocol import Objective

EXTRA_MODULES = ("torch", "huggingface_hub", "peft", "transformers")
_METRICS = {"loss", "accuracy", "balanced_accuracy", "perplexity", "r2", "rmse"}


@dataclass(frozen=True, slots=True, kw_only=True)
class NeuralNetwork(SampleData):
    """The keys of all problems that PyTorch computes.

    Args:
        device: "cuda", "cpu", or "auto": a GPU where there is one. Only on the CPU do device
            processes and simulations give the same bits.
        all_cores: Whether all cores work on one gradient, for a host with one device. The last
            bits then depend on the number of cores.
        micro_batch: The most samples that pass through the network at a time, in training and in
            evaluation (default: 128, or fewer, so that all layers put out at most 2^26 numbers).
        metric: FILE.py:FUNCTION, which gets the outputs and the labels of a held-out batch, and
            returns a mean, or a dictionary of means by name. Only the server needs it.
    """

    EVALUATION_KEYS: ClassVar[tuple[str, ...]] = ("test", "metric")

    model: str
    device: Literal["auto", "cpu", "cuda"] = "auto"
    all_cores: bool = False
    micro_batch: int | None = None
    metric: str | None = None

    def __post_init__(self) -> None:
        SampleData.__post_init__(self)
        size, metric = self.micro_batch, self.metric
        require(size is None or size >= 1, "micro_batch", size, "must be at least 1 sample")
        require(
            metric is None or is_reference(metric), "metric", metric, "must be FILE.py:FUNCTION"
        )

    def preprocessed(self, arrays: Arrays) -> Arrays:
        """The arrays with float32 in place of float64."""
        return {
            name: array.astype(np.float32) if array.dtype == np.float64 else array
            for name, array in arrays.items()
        }

    def own_metrics(self, outputs: Any, labels: Any) -> dict[str, float]:
        """The results of `metric` for a batch; a single number has the function's name."""
        if (metric := self.metric) is None:
            return {}
        try:
            result = loaded_function(metric)(outputs, labels)
            named = result if isinstance(result, Mapping) else {metric.rpartition(":")[2]: result}
            numbers = {str(name): float(value) for name, value in named.items()}
        except Exception as error:
            requirement = f"must return a number or a dictionary of numbers ({error})"
            raise invalid("[problem] metric", metric, requirement) from error
        if taken := _METRICS & numbers.keys():
            requirement = f"is named {min(taken)}, as one of comlad: must have another name"
            raise invalid("[problem] metric", metric, requirement)
        return numbers


@dataclass(frozen=True, slots=True, kw_only=True)
class Torch(NeuralNetwork):
    """A neural network in PyTorch.

    f_k(x) is the mean loss of subset k, unless `weights` scales it; the reported loss is that of
    all training samples. x has the module's parameters in the order of `named_parameters()`,
    without those that are frozen, and x_0 is the module's own initialisation.

    The module gets a batch of samples as float32, or as bfloat16 if its parameters are. Images
    arrive as (B, channels, height, width), their bytes scaled to 0 … 1. Rows of numbers are
    standardized, unless the module has an embedding.

    Args:
        model: "cnn" or "mlp", made for the data's shape and classes; or FILE.py:FUNCTION, which
            returns a torch.nn.Module.
        loss: "cross-entropy"; "mse", the mean squared error of numbers; or FILE.py:FUNCTION, which
            returns the mean loss of a batch as a scalar, given the module's outputs and the labels.
    """

    model: str = "cnn"
    loss: str = "cross-entropy"

    def __post_init__(self) -> None:
        NeuralNetwork.__post_init__(self)
        valid = self.class_weights is None or self.loss == "cross-entropy"
        requirement = 'must be left out unless loss = "cross-entropy"'
        require(valid, "class_weights", self.class_weights, requirement)

    def is_regression(self) -> bool:
        return self.loss == "mse"

    def takes_numbers(self) -> bool:
        return self.loss != "cross-entropy"

    def classes_of(self, source: str, labels: NDArray[Any]) -> tuple[str, ...] | None:
        """The classes; None for "mse", and for fractions with a loss from a file."""
        if self.takes_numbers() and labels.dtype.kind == "f" and (labels % 1).any():
            return None
        return SampleData.classes_of(self, source, labels)

    def standardizes(self, shape: tuple[int, ...]) -> bool:
        if self.standardize is None and len(shape) == 1 and is_reference(self.model):
            with importing_extra("torch"):
                from comlad.problems._pytorch.network import has_embedding

                return not has_embedding(self.model)
        return SampleData.standardizes(self, shape)

    def objective(self, data: Data) -> Objective:
        with importing_extra("torch"):
            from comlad.problems._pytorch.labels import LabelObjective

            return LabelObjective(data, self, self.loss)


@contextmanager
def importing_extra(extra: str) -> Iterator[None]:
    """Turn the error of a missing package into a ConfigError that names the extra to install."""
    try:
        yield
    except ModuleNotFoundError as error:
        if error.name not in EXTRA_MODULES:
            raise
        if error.name == "torch":
            hint = NEEDS_PYTORCH.replace("[torch]", f"[{extra}]")
        else:
            hint = f"needs {error.name}, which is not installed: pip install 'comlad[models]'"
        raise ConfigError(f"the model {hint}") from error
