"""The problem kind that trains a neural network. It imports PyTorch only when it needs it."""

from dataclasses import dataclass

from comlad.config import is_reference
from comlad.problems._interface import Objective
from comlad.problems._neural_network import NeuralNetwork, importing_extra
from comlad.problems.datasets import Data


@dataclass(frozen=True, slots=True, kw_only=True)
class Torch(NeuralNetwork):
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
    """

    model: str = "cnn"
    loss: str = "cross-entropy"

    def __post_init__(self) -> None:
        NeuralNetwork.__post_init__(self)
        if self.loss != "cross-entropy":
            self._forbid(("class_weights",), 'can only be set with loss = "cross-entropy"')

    def is_regression(self) -> bool:
        return self.loss == "mse"

    def has_raw_labels(self) -> bool:
        return self.loss not in ("cross-entropy", "mse")

    def standardizes(self, shape: tuple[int, ...]) -> bool:
        if self.standardize is None and len(shape) == 1 and is_reference(self.model):
            with importing_extra():
                from comlad.problems._pytorch.network import has_layer

                return not has_layer(self.model, "Embedding")
        return NeuralNetwork.standardizes(self, shape)

    def objective(self, data: Data) -> Objective:
        with importing_extra():
            from comlad.problems._pytorch.labels import LabelObjective

            return LabelObjective(data, self, self.loss)
