"""Split a batch to save memory, and detect modules and losses that need the whole batch."""

import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

import torch
from torch.utils._pytree import tree_leaves, tree_map


def even_slices(count: int, limit: int) -> list[slice]:
    """The fewest slices of nearly equal length that each have at most `limit` items."""
    parts = math.ceil(count / limit)
    return [slice(count * i // parts, count * (i + 1) // parts) for i in range(parts)]


def joined(batches: Sequence[Any]) -> Any:
    """Concatenate tensors, or nested tuples and dictionaries of tensors."""
    return batches[0] if len(batches) == 1 else tree_map(lambda *x: torch.cat(x), *batches)


def total(outputs: Any) -> Any:
    """The sum of all values in a module's outputs."""
    return sum(x.sum() for x in tree_leaves(outputs) if torch.is_tensor(x))


def mixes_samples(module: Any, run: Callable[[Any, Any], Any], shape: Sequence[int]) -> bool | None:
    """Return True if a row of `run(module, inputs)` depends on the other samples.

    The test uses synthetic samples of this shape, so that all hosts agree. The result is None if
    the module rejects them, or if an output does not have one row per sample.
    """
    inputs, state, results = torch.zeros(3, *shape), torch.get_rng_state(), []
    with torch.no_grad(), suppress(Exception):
        for others in (0, 1):
            inputs[[0, 2]] = others
            torch.set_rng_state(state)  # the same dropout masks
            results.append(tree_leaves(run(module, inputs.clone())))
        pairs = list(zip(*results, strict=True))
        if all(len(a) == 3 for a, _ in pairs):
            return not all(torch.allclose(a[1], b[1], atol=1e-6, equal_nan=True) for a, b in pairs)
    return None


def couples_samples(loss: Callable[[Any, Any], Any], shape: Sequence[int], like: Any) -> bool:
    """Return True if a loss differs from the mean of its per-sample values on synthetic samples.

    Args:
        loss: A function of outputs and labels.
        shape: The shape of a batch of outputs.
        like: A batch of labels, of which only the shape and dtype matter.
    """
    outputs = torch.linspace(0.1, 0.9, 3 * math.prod(shape[1:])).square().reshape(3, *shape[1:])
    labels = like.new_ones(3, *like.shape[1:])
    labels[0] = 0
    with suppress(Exception):  # the loss need not accept these samples
        each = [loss(x[None], y[None]) for x, y in zip(outputs, labels, strict=True)]
        return not torch.allclose(loss(outputs, labels), sum(each) / 3, 1e-4, equal_nan=True)
    return False
