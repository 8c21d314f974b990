"""Split samples into a held-out set and subsets; each `*_split` returns every sample's subset."""

from collections.abc import Sequence
from typing import Literal

import numpy as np
from numpy.random import Generator

from comlad.config import require
from comlad.datasets._data import Data
from comlad.datasets._samples import Array, Samples
from comlad.errors import ConfigError

SplitKind = Literal["label", "dirichlet", "iid", "similarity", "owner"]

_DIRICHLET_DRAWS = 100
_RANGES = 10  # regression targets are binned into this many classes


def split_samples(
    samples: Samples,
    subsets: int,
    rng: Generator,
    *,
    split: SplitKind,
    alpha: float,
    similarity: float,
    held_out: float,
    sizes: Sequence[int] | None,
) -> Data:
    """Hold out samples unless there is a test set, and split the rest; see `SampleData`."""
    labels = samples.labels
    held_out = 0 if samples.test else held_out
    requirement = 'must be "iid" or "owner" if a sample has several labels'
    require(labels.ndim == 1 or split in ("iid", "owner"), "split", split, requirement)
    order = rng.permutation(len(labels))
    test, train = np.split(order, [round(held_out * len(order))])
    require(len(test) > 0 or held_out == 0, "held_out", held_out, "must select at least one sample")
    if subsets > len(train):
        message = f"{subsets} devices cannot share {len(train)} training samples; use fewer devices"
        raise ConfigError(message, key="data", code="conflict")
    if sizes is not None:
        _check_sizes([*sizes], subsets, len(train), split)
        train = train[: sum(sizes)]
        if split == "dirichlet":
            subset_of = sized_dirichlet_split(_as_classes(labels[train]), sizes, alpha, rng)
        else:
            at_random = {"label": 0.0, "iid": 1.0}.get(split, similarity)
            counts = (at_random * np.array(sizes)).astype(np.intp)
            shuffled, ordered = (np.arange(subsets).repeat(x) for x in (counts, sizes - counts))
            first = labels.reshape(len(labels), -1)[train, 0]
            subset_of = similarity_split(first, shuffled, ordered)
    elif split == "label":
        subset_of = label_split(labels[train], subsets)
    elif split == "dirichlet":
        subset_of = dirichlet_split(_as_classes(labels[train]), subsets, alpha, rng)
    elif split == "similarity":
        count = int(similarity * len(train))
        shuffled, ordered = (_even_split(x, subsets) for x in (count, len(train) - count))
        subset_of = similarity_split(labels[train], shuffled, ordered)
    elif split == "owner":
        subset_of = owner_split(samples.owners, subsets)[train]
    else:
        subset_of = rng.permutation(_even_split(len(train), subsets))
    counts = np.bincount(subset_of, minlength=subsets)
    if counts.min() == 0:
        message = f'split = "{split}" leaves some of the {subsets} subsets without training samples'
        fix = "use fewer devices or hold out fewer samples"
        raise ConfigError(f"{message}; {fix}", key="split", code="conflict")
    train = train[np.argsort(subset_of, kind="stable")]
    arrays = {"features": samples.features[train], "labels": labels[train], "sizes": counts}
    test_features, test_labels = samples.test or (samples.features[test], labels[test])
    return Data(arrays, {"features": test_features, "labels": test_labels})


def _as_classes(labels: Array) -> Array:
    """The labels, or their deciles if they are continuous."""
    if labels.dtype.kind != "f" or len(np.unique(labels)) <= max(_RANGES, len(labels) / _RANGES):
        return labels
    return np.searchsorted(np.quantile(labels, np.arange(1, _RANGES) / _RANGES), labels)


def label_split(labels: Array, subsets: int) -> Array:
    """Assign samples to subsets in label order, with the same number of subsets per class.

    With as many subsets as classes, each subset is one class. With more, each class is divided
    evenly; with fewer, adjacent classes share a subset.
    """
    classes, codes, counts = np.unique(labels, return_inverse=True, return_counts=True)
    order = np.argsort(codes, kind="stable")
    ranks = np.empty(len(labels), np.intp)
    ranks[order] = np.arange(len(labels)) - np.repeat(np.cumsum(counts) - counts, counts)
    sizes = counts[codes]
    # Integer arithmetic, so that rounding cannot move a sample across a boundary.
    return np.asarray((codes * sizes + ranks) * subsets // (len(classes) * sizes))


def dirichlet_split(labels: Array, subsets: int, alpha: float, rng: Generator) -> Array:
    """Divide each class in Dirichlet(alpha) proportions; draw again if a subset is empty."""
    for _ in range(_DIRICHLET_DRAWS):
        subset_of = np.empty(len(labels), np.intp)
        for label in np.unique(labels):
            members = rng.permutation(np.flatnonzero(labels == label))
            shares = np.cumsum(rng.dirichlet(np.full(subsets, alpha)))[:-1]
            positions = np.arange(len(members)) / len(members)
            subset_of[members] = shares.searchsorted(positions, "right")
        if np.bincount(subset_of, minlength=subsets).min() > 0:
            return subset_of
    message = f"alpha = {alpha} left a subset empty in all {_DIRICHLET_DRAWS} attempts"
    raise ConfigError(f"{message}; increase it or use fewer devices", key="alpha")


def similarity_split(labels: Array, shuffled: Array, ordered: Array) -> Array:
    """Assign the first samples to the subsets `shuffled`, and the rest to `ordered` in label order.

    The samples must be in random order (Karimireddy et al., ICML 2020, Section 7; ByzFL's
    gamma_similarity_niid).
    """
    ranks = np.argsort(labels[len(shuffled) :], kind="stable").argsort()
    return np.concatenate([shuffled, ordered[ranks]])


def _even_split(samples: int, subsets: int) -> Array:
    return np.arange(samples) * subsets // max(samples, 1)


def sized_dirichlet_split(
    labels: Array, sizes: Sequence[int], alpha: float, rng: Generator
) -> Array:
    """Fill subsets of the given sizes, each with its own Dirichlet(α) class preferences.

    The smallest subset draws first, and the largest gets the remaining samples.
    """
    classes, codes = np.unique(labels, return_inverse=True)
    subset_of = np.full(len(labels), -1, np.intp)
    for subset in np.argsort(sizes, kind="stable"):
        left = np.flatnonzero(subset_of < 0)
        # Never zero, because the preferred classes may run out.
        odds = rng.dirichlet(np.full(len(classes), alpha))[codes[left]] + 1e-12
        subset_of[rng.choice(left, sizes[subset], replace=False, p=odds / odds.sum())] = subset
    return subset_of


def _check_sizes(sizes: list[int], subsets: int, samples: int, split: SplitKind) -> None:
    if split == "owner":
        message = "sizes cannot be combined with a split by owner: the data determines the sizes"
        raise ConfigError(message, key="sizes", code="conflict")
    requirement = f"must be {subsets} positive integers, one per subset"
    require(len(sizes) == subsets and min(sizes) >= 1, "sizes", sizes, requirement)
    requirement = f"must sum to at most {samples:,} (the number of training samples)"
    require(sum(sizes) <= samples, "sizes", sizes, requirement)


def owner_split(owners: Array | None, subsets: int) -> Array:
    """Give each owner one subset, in ascending order."""
    if owners is None:
        fix = "set owner to a column of the table, or add the array owners to the .npz file"
        message = f'split = "owner" requires the owner of each sample; {fix}'
        raise ConfigError(message, key="owner", code="missing")
    names, subset_of = np.unique(owners, return_inverse=True)
    if len(names) != subsets:
        message = f"the data has {len(names)} owners, but there are {subsets} devices"
        raise ConfigError(f"{message}; use one device per owner", key="owner", code="mismatch")
    return subset_of
