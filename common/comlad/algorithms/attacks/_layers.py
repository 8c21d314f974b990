"""Find a model's linear layers from the names and shapes of its tensors.

A *unit* computes ⟨w, a⟩ + b from the layer's input a. For one sample, the gradient of (w, b) is a
multiple of (a, 1). Gradients therefore reveal the inputs of every layer, and an attack does not
need to know the model's code. A convolution is a linear layer whose inputs are image patches.
"""

import re
from dataclasses import dataclass

import numpy as np

from comlad.algorithms.attacks._interface import Vector, View
from comlad.arrays.named_tensors import TensorSpan
from comlad.problems import model_tensors

# The parts of a name that distinguish the weight of a layer from its bias.
_WEIGHT = re.compile(r"weights?|kernel|coefs?|(?<![a-z])w(?=[\d_]*$)")
_BIAS = re.compile(r"bias(es)?|intercepts?|(?<![a-z])b(?=[\d_]*$)")


@dataclass(frozen=True, slots=True)
class LinearLayer:
    """The position of a layer in a flat vector.

    Attributes:
        weight: The weights of all units.
        bias: One value per unit, or None.
        is_transposed: True if the units are the last axis of `weight`, as in Flax and in comlad's
            linear models. In PyTorch, they are the first axis.
    """

    weight: TensorSpan
    bias: TensorSpan | None = None
    is_transposed: bool = False

    @property
    def units(self) -> int:
        shape = self.weight.shape
        if len(shape) < 2:
            return 1
        return shape[-1] if self.is_transposed else shape[0]

    def read(self, vector: Vector) -> Vector:
        """The layer's part of a vector, with one row per unit. Any bias is the last column."""
        weights = self._weights(vector)
        if self.bias is None:
            return weights
        return np.column_stack([weights, vector[self.bias.slice]])

    def write(self, rows: Vector, vector: Vector) -> None:
        """Store rows in the form that `read` returns in a contiguous vector."""
        weights = self._weights(vector)
        weights[:] = rows[:, : weights.shape[1]]
        if self.bias is not None:
            vector[self.bias.slice] = rows[:, -1]

    def _weights(self, vector: Vector) -> Vector:
        values = vector[self.weight.slice]
        if self.is_transposed:
            return values.reshape(-1, self.units).T
        return values.reshape(self.units, -1)


def linear_layers(view: View, gradient: Vector) -> list[LinearLayer]:
    """List the model's layers in the order of its tensors.

    A weight is any tensor with at least two axes, other than a bias. If there is none, the model
    is a single unit, as in linear regression.

    Args:
        view: Provides the tensors.
        gradient: Any gradient or update, which reveals whether a square weight is transposed.

    Raises:
        ConfigError: The problem does not name its tensors.
    """
    # `view.tensors` would refuse a complex-valued code, whose vectors are longer than the model.
    tensors = list(model_tensors(view.objective).values())
    weights = [tensor for tensor in tensors if not _is_bias(tensor) and len(tensor.shape) > 1]
    if not weights:
        weights = [max(tensors, key=lambda tensor: tensor.size)]

    layers = []
    for weight in weights:
        readings = [
            LinearLayer(weight, bias, is_transposed)
            for bias in _possible_biases(weight, tensors)
            for is_transposed in (False, True)
        ]
        fitting = [layer for layer in readings if layer.bias and layer.bias.size == layer.units]
        best = max(fitting, key=lambda layer: _bias_alignment(layer, gradient), default=None)
        layers.append(best or LinearLayer(weight, is_transposed="kernel" in weight.name))
    return layers


def normalization_biases(view: View, layers: list[LinearLayer]) -> list[TensorSpan]:
    """The biases that belong to none of the linear layers, such as those of BatchNorm."""
    linear = [tensor for layer in layers for tensor in (layer.weight, layer.bias)]
    tensors = model_tensors(view.objective).values()
    return [tensor for tensor in tensors if _is_bias(tensor) and tensor not in linear]


def _possible_biases(weight: TensorSpan, tensors: list[TensorSpan]) -> list[TensorSpan]:
    """The vectors that are named like a weight's bias, such as "fc.bias" or "b1" for "w1"."""
    biases = [tensor for tensor in tensors if _is_bias(tensor) and tensor != weight]
    return [bias for bias in biases if _layer_name(bias) == _layer_name(weight)]


def _is_bias(tensor: TensorSpan) -> bool:
    is_vector = tensor.size == max(tensor.shape, default=1)  # unlike a matrix named "lora_B"
    return is_vector and _BIAS.search(tensor.name.lower()) is not None


def _layer_name(tensor: TensorSpan) -> str:
    return _WEIGHT.sub("", _BIAS.sub("", tensor.name.lower()))


def _bias_alignment(layer: LinearLayer, gradient: Vector) -> float:
    """Measure how far the units' weight gradients are proportional to their bias gradients."""
    rows = layer.read(gradient)
    return float(np.linalg.norm(rows[:, -1] @ rows[:, :-1]))
