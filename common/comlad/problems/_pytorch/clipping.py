"""Per-sample gradient clipping for neural networks.

For differential privacy, the gradient of a sample must not depend on any other sample. In general,
`torch.func.vmap` ensures this by running the module on each sample separately. An `nn.Sequential`
of known layers, called a *plain sequence* here, cannot mix samples and needs only one batched pass.
In that pass, the norm of a linear layer's per-sample gradient is the norm of its input times the
norm of its output gradient (Goodfellow, arXiv 1510.01799).
"""

import logging
from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.func import functional_call, grad, vmap

from comlad.arrays.torch_internals import has_hooks
from comlad.errors import Notice, log_notice

logger = logging.getLogger(__name__)

# Layers without parameters that process each sample independently.
_SAMPLE_WISE_LAYERS = (
    nn.AvgPool2d,
    nn.Dropout,
    nn.ELU,
    nn.GELU,
    nn.Identity,
    nn.LeakyReLU,
    nn.MaxPool2d,
    nn.ReLU,
    nn.Sigmoid,
    nn.SiLU,
    nn.Tanh,
)
# Maps each supported layer with parameters to the number of axes of its batched input.
_BATCHED_INPUT_NDIM = {nn.Linear: 2, nn.Conv2d: 4}
# The maximum number of per-sample gradient values in memory at once.
_MAX_GRADIENT_VALUES = 2**23
# A plain sequence without convolutions processes at most this many samples at once.
_MAX_PERCEPTRON_CHUNK = 512
# Any other module processes at most this many samples at once.
_MAX_CHUNK = 64
# This is added to each norm, because float32 squares can underflow and make the norm too small.
_UNDERFLOW_MARGIN = 1e-14
# A larger norm counts as infinite, because its clipping factor would underflow.
_MAX_NORM = 1e30


class _Gradients(NamedTuple):
    """The gradients of one parameter tensor for each sample of a batch.

    If `inputs` is None, `rows[j]` is the flattened gradient of sample j. Otherwise the gradient is
    the outer product of `rows[j]` and `inputs[j]`, which is never stored.
    """

    rows: Any
    inputs: Any = None


class SampleClipper:
    """Sums a module's clipped per-sample gradients.

    The constructor tests the module on a dummy batch, and propagates any error.

    Args:
        module: The module, in training mode.
        loss: Returns the mean loss of a batch's outputs and targets.
        inputs: The inputs of the dummy batch.
        targets: The targets of the dummy batch.
        max_chunk_size: An upper bound on `chunk_size`, or None.

    Attributes:
        chunk_size: The number of samples to pass to `clipped_sum` at a time.
    """

    def __init__(
        self,
        module: Any,
        loss: Callable[..., Any],
        inputs: Any,
        targets: Any,
        max_chunk_size: int | None,
    ) -> None:
        self._loss = loss
        self._has_warned = False
        is_plain = _is_plain_sequence(module, inputs)
        self._compute_gradients = self._layerwise_gradients if is_plain else self._vmap_gradients

        gradients = self._compute_gradients(module, inputs, targets)
        numbers_per_sample = sum(gradient.rows.shape[1] for gradient in gradients)
        is_perceptron = is_plain and not any(type(layer) is nn.Conv2d for layer in module)
        size_limit = _MAX_PERCEPTRON_CHUNK if is_perceptron else _MAX_CHUNK
        samples_that_fit = _MAX_GRADIENT_VALUES // numbers_per_sample
        default_size = max(1, min(size_limit, samples_that_fit))
        self.chunk_size: int = min(default_size, max_chunk_size) if max_chunk_size else default_size

    def clipped_sum(self, module: Any, inputs: Any, targets: Any, max_norms: Any) -> Any:
        """Clip the gradient of each of b samples, and return the flattened sum, shape (Q,).

        If the module raises an exception for a sample, that sample contributes 0 and does not
        affect the other samples. If it does so for all samples, the result is a single 0.

        Args:
            module: A copy of the module that the constructor received.
            inputs: The inputs of the samples, shape (b, …).
            targets: The targets of the samples, shape (b, …).
            max_norms: The maximum gradient norm of each sample, shape (b,).
        """
        rng_state = torch.get_rng_state()
        try:
            return _clipped_sum(self._compute_gradients(module, inputs, targets), max_norms)
        except Exception as error:
            if not self._has_warned:
                notice = Notice(
                    "model-fails-on-samples", f"ignoring samples on which the model fails ({error})"
                )
                log_notice(logger, notice)
            self._has_warned = True

        samples = zip(inputs.split(1), targets.split(1), strict=True)
        succeeds = torch.tensor(
            [self._succeeds(module, sample, target) for sample, target in samples]
        )
        if not succeeds.any():
            return torch.zeros(1)  # broadcasts to any length

        # Replace each failing sample with a working one that is clipped to 0. Removing it would
        # move the other samples, and rounding and dropout depend on their positions.
        first_success = succeeds.int().argmax()
        chosen = torch.where(succeeds, torch.arange(len(succeeds)), first_success)
        torch.set_rng_state(rng_state)
        gradients = self._compute_gradients(module, inputs[chosen], targets[chosen])
        return _clipped_sum(gradients, max_norms * succeeds)

    def _succeeds(self, module: Any, inputs: Any, targets: Any) -> bool:
        try:
            self._compute_gradients(module, inputs, targets)
        except Exception:
            return False
        return True

    def _vmap_gradients(self, module: Any, inputs: Any, targets: Any) -> list[_Gradients]:
        """Compute the per-sample gradients of any module with `vmap`."""

        def loss(parameters: Any, sample: Any, target: Any) -> Any:
            outputs = functional_call(module, parameters, sample[None])
            return self._loss(outputs, target[None])

        trained = {
            name: parameter.detach()
            for name, parameter in module.named_parameters()
            if parameter.requires_grad
        }
        per_sample = vmap(grad(loss), in_dims=(None, 0, 0), randomness="different")
        gradients = per_sample(trained, inputs.clone(), targets)  # a layer may modify its inputs
        return [_Gradients(gradients[name].reshape(len(inputs), -1)) for name in trained]

    def _layerwise_gradients(self, module: Any, inputs: Any, targets: Any) -> list[_Gradients]:
        """Compute the per-sample gradients of a plain sequence in one batched pass."""
        trained_layers = []
        layer_inputs = []
        layer_outputs = []
        activations = inputs
        for layer in module:
            outputs = layer(activations)
            if type(layer) in _BATCHED_INPUT_NDIM:
                trained_layers.append(layer)
                layer_inputs.append(activations.detach())
                layer_outputs.append(outputs)
            activations = outputs

        # The loss function expects a batch, so pass each sample as a batch of size 1.
        losses = vmap(self._loss)(activations[:, None], targets[:, None])
        output_gradients = torch.autograd.grad(losses.sum(), layer_outputs)

        gradients = []
        for i, layer in enumerate(trained_layers):
            gradients += _layer_gradients(layer, layer_inputs[i], output_gradients[i])
        return gradients


def _layer_gradients(layer: Any, inputs: Any, output_gradients: Any) -> list[_Gradients]:
    """The per-sample gradients of the weight and the bias of a Linear or Conv2d layer."""
    if type(layer) is nn.Linear:
        weight = _Gradients(output_gradients, inputs)
        bias = _Gradients(output_gradients)
    else:
        patches = nn.functional.unfold(
            inputs,
            kernel_size=layer.kernel_size,
            dilation=layer.dilation,
            padding=layer.padding,
            stride=layer.stride,
        )
        kernels = torch.bmm(output_gradients.flatten(2), patches.transpose(1, 2))
        weight = _Gradients(kernels.flatten(1))
        bias = _Gradients(output_gradients.sum((2, 3)))
    return [weight] if layer.bias is None else [weight, bias]


def _clipped_sum(gradients: list[_Gradients], max_norms: Any) -> Any:
    """Clip the gradient of sample j to the norm `max_norms[j]`, and sum over the samples."""
    parameter_norms = []
    for rows, inputs in gradients:
        if inputs is None:
            parameter_norms.append(_norms(rows))
        else:
            parameter_norms.append(_norms(rows) * _norms(inputs))
    norms = torch.linalg.vector_norm(torch.stack(parameter_norms), dim=0)

    factors = (max_norms / norms).clamp(max=1)
    factors = factors.where(norms < _MAX_NORM, 0)
    factors = factors.float()[:, None]

    # Replace non-finite values even if there are none. If this step were conditional, a server
    # could detect from the timing that a sample had overflowed.
    sums = []
    for rows, inputs in gradients:
        if inputs is None:
            total = factors.T @ _zero_non_finite(rows)
        else:
            total = _zero_non_finite(rows * factors).T @ _zero_non_finite(inputs)
        sums.append(total.flatten())
    return torch.cat(sums)


def _zero_non_finite(values: Any) -> Any:
    return torch.nan_to_num(values, nan=0, posinf=0, neginf=0)


def _norms(rows: Any) -> Any:
    return rows.square().sum(1).double().sqrt() + _UNDERFLOW_MARGIN


def _is_plain_sequence(module: Any, inputs: Any) -> bool:
    """Return True if the module is an `nn.Sequential` that `_layerwise_gradients` supports.

    Its layers must be known and unmodified, and each parameter must be trained and used only once.
    """
    if type(module) is not nn.Sequential:
        return False
    if any(_is_modified(layer) for layer in module.modules()):
        return False

    used_ids = []
    for layer in module:
        if not _is_supported_layer(layer, inputs.ndim):
            return False
        if type(layer) in _BATCHED_INPUT_NDIM:
            for parameter in (layer.weight, layer.bias):
                if parameter is not None:
                    used_ids.append(id(parameter))
        inputs = layer(inputs)

    trained_ids = [id(parameter) for parameter in module.parameters() if parameter.requires_grad]
    return used_ids == trained_ids


def _is_modified(layer: Any) -> bool:
    """Return True if the layer has hooks or a replaced `forward`."""
    replacements = [value for name, value in vars(layer).items() if name.endswith("forward")]
    return has_hooks(layer) or any(replacements)


def _is_supported_layer(layer: Any, ndim: int) -> bool:
    """Return True if `_layerwise_gradients` supports the layer on inputs with `ndim` axes."""
    kind = type(layer)
    if kind is nn.Conv2d:
        has_plain_padding = layer.padding_mode == "zeros" and not isinstance(layer.padding, str)
        if layer.groups > 1 or not has_plain_padding:
            return False
    if kind is nn.Flatten:
        return bool(layer.start_dim == 1)
    if kind is nn.Unflatten:
        return bool(layer.dim == 1)
    if kind in _SAMPLE_WISE_LAYERS:
        return not getattr(layer, "inplace", False)
    return _BATCHED_INPUT_NDIM.get(kind) == ndim
