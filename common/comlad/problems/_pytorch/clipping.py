"""Per-sample gradient clipping for neural networks.

In general, `torch.func.vmap` runs the module on each sample separately, so that no layer can mix
samples. A plain sequence of known layers cannot mix them anyway and needs only one batched pass:
a linear layer's per-sample gradient norm is a product of two norms (Goodfellow, arXiv 1510.01799).
"""

import logging
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.func import functional_call, grad, vmap

logger = logging.getLogger(__name__)

# Layers without parameters that process each sample independently.
_SAMPLE_WISE = (
    *(nn.ELU, nn.GELU, nn.LeakyReLU, nn.ReLU, nn.Sigmoid, nn.SiLU, nn.Tanh),
    *(nn.AvgPool2d, nn.MaxPool2d, nn.Dropout, nn.Identity),
)
# The number of input dimensions at which a layer treats the first one as the batch.
_DIMENSIONS = {nn.Linear: 2, nn.Conv2d: 4}
# The maximum number of per-sample gradient values in memory at once.
_MAX_NUMBERS = 2**23
# Added to a float32 norm; it exceeds anything that the squares can lose to underflow.
_UNDERFLOW = 1e-14
# A larger norm counts as infinite, because its clipping factor would underflow.
_MAX_NORM = 1e30


class _Gradients(NamedTuple):
    """A parameter's gradient for each sample: `rows[j]`, or its outer product with `inputs[j]`."""

    rows: Any
    inputs: Any = None


class SampleClipper:
    """Sums a module's clipped per-sample gradients.

    The constructor passes a dummy batch through the module, which must be in training mode, and
    propagates any error. `clipped_sum` then takes a copy of the module, and `chunk` ≤ `limit`
    samples at a time. `loss` returns the mean loss of a batch.
    """

    def __init__(
        self, module: Any, loss: Callable[..., Any], inputs: Any, targets: Any, limit: int | None
    ) -> None:
        self._loss = loss
        self._has_warned = False
        is_plain = _is_plain_sequence(module, inputs)
        self._gradients = self._by_layers if is_plain else self._per_sample
        numbers = sum(each.rows.shape[1] for each in self._gradients(module, inputs, targets))
        is_perceptron = is_plain and nn.Conv2d not in map(type, module)
        fitting = max(1, min(512 if is_perceptron else 64, _MAX_NUMBERS // numbers))
        self.chunk: int = min(fitting, limit or fitting)

    def clipped_sum(self, module: Any, inputs: Any, targets: Any, clips: Any) -> Any:
        """Clip each sample's gradient to its norm in `clips`, and return the flattened sum.

        A sample on which the module raises contributes 0 and does not affect the other samples.
        """
        draws = torch.get_rng_state()
        try:
            return _clipped_sum(self._gradients(module, inputs, targets), clips)
        except Exception as error:
            if not self._has_warned:
                logger.warning("ignoring samples on which the model fails (%s)", error)
            self._has_warned = True
        alone = zip(inputs.split(1), targets.split(1), strict=True)
        works = torch.tensor([self._works(module, *sample) for sample in alone])
        if not works.any():
            return torch.zeros(1)
        # Keep the other samples in place, because rounding and dropout depend on their positions.
        chosen = torch.where(works, torch.arange(len(works)), works.int().argmax())
        torch.set_rng_state(draws)
        return _clipped_sum(self._gradients(module, inputs[chosen], targets[chosen]), clips * works)

    def _works(self, module: Any, inputs: Any, targets: Any) -> bool:
        try:
            self._gradients(module, inputs, targets)
        except Exception:
            return False
        return True

    def _per_sample(self, module: Any, inputs: Any, targets: Any) -> list[_Gradients]:
        def loss(parameters: Any, sample: Any, target: Any) -> Any:
            return self._loss(functional_call(module, parameters, sample[None]), target[None])

        trained = {name: p.detach() for name, p in module.named_parameters() if p.requires_grad}
        per_sample = vmap(grad(loss), (None, 0, 0), randomness="different")
        found = per_sample(trained, inputs.clone(), targets)  # a layer may modify its inputs
        return [_Gradients(found[name].reshape(len(inputs), -1)) for name in trained]

    def _by_layers(self, module: Any, inputs: Any, targets: Any) -> list[_Gradients]:
        passed = []
        outputs = []
        for layer in module:
            before = inputs
            inputs = layer(inputs)
            if type(layer) in _DIMENSIONS:
                passed.append((layer, before.detach()))
                outputs.append(inputs)
        total = vmap(self._loss)(inputs[:, None], targets[:, None]).sum()
        gradients = []
        for (layer, before), after in zip(passed, torch.autograd.grad(total, outputs), strict=True):
            if type(layer) is nn.Linear:
                weight = _Gradients(after, before)
                bias = after
            else:
                window = layer.kernel_size, layer.dilation, layer.padding, layer.stride
                patches = nn.functional.unfold(before, *window)
                kernels = torch.bmm(after.flatten(2), patches.transpose(1, 2))
                weight = _Gradients(kernels.flatten(1))
                bias = after.sum((2, 3))
            gradients += [weight] if layer.bias is None else [weight, _Gradients(bias)]
        return gradients


def _clipped_sum(gradients: list[_Gradients], clips: Any) -> Any:
    parts = [_norms(rows) * (1 if inputs is None else _norms(inputs)) for rows, inputs in gradients]
    norms = torch.linalg.vector_norm(torch.stack(parts), dim=0)
    factors = (clips / norms).clamp(max=1).where(norms < _MAX_NORM, 0).float()[:, None]
    # Always replace non-finite values: otherwise a server could detect an overflow from the time.
    finite = partial(torch.nan_to_num, nan=0, posinf=0, neginf=0)
    sums = [
        factors.T @ finite(rows) if inputs is None else finite(rows * factors).T @ finite(inputs)
        for rows, inputs in gradients
    ]
    return torch.cat([each.flatten() for each in sums])


def _norms(rows: Any) -> Any:
    return rows.square().sum(1).double().sqrt() + _UNDERFLOW


def _is_plain_sequence(module: Any, inputs: Any) -> bool:
    """Return True for unmodified, known layers whose parameters are all trained and used once."""
    if type(module) is not nn.Sequential or any(map(_is_modified, module.modules())):
        return False
    used = []
    for layer in module:
        if not _is_known(layer, inputs.ndim):
            return False
        if type(layer) in _DIMENSIONS:
            used += [p for p in (layer.weight, layer.bias) if p is not None]
        inputs = layer(inputs)
    return [*map(id, used)] == [id(p) for p in module.parameters() if p.requires_grad]


def _is_modified(layer: Any) -> bool:
    """Return True if the layer has hooks or a replaced `forward`."""
    return any(value for name, value in vars(layer).items() if name.endswith(("_hooks", "forward")))


def _is_known(layer: Any, dimensions: int) -> bool:
    kind = type(layer)
    if kind is nn.Conv2d and (
        layer.groups > 1 or layer.padding_mode != "zeros" or isinstance(layer.padding, str)
    ):
        return False
    if kind in (nn.Flatten, nn.Unflatten):
        return bool((layer.start_dim if kind is nn.Flatten else layer.dim) == 1)
    if kind in _SAMPLE_WISE:
        return not getattr(layer, "inplace", False)
    return _DIMENSIONS.get(kind) == dimensions
