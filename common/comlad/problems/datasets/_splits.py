"""Split samples into a held-out set and subsets.

Each `*_split` function takes m samples, and returns an integer array of shape (m,) that contains
the subset of each sample. Where an argument is called `subsets`, it is the number of subsets.
"""

from collections.abc import Sequence
from typing import Literal

import numpy as np
from numpy.random import Generator

from comlad.config.checks import require
from comlad.errors import ConfigError
from comlad.problems.datasets._data import Data
from comlad.problems.datasets._samples import Array, Samples

SplitKind = Literal["label", "dirichlet", "iid", "similarity", "owner"]

_MAX_DIRICHLET_ATTEMPTS = 100
_REGRESSION_BINS = 10  # regression targets are binned into this many classes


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
    """Hold out samples unless there is a test set, and split the rest into subsets.

    `SampleData` documents the keyword arguments.

    Returns:
        Unscaled data whose training samples are sorted by subset.

    Raises:
        ConfigError: A subset would be empty, or the settings do not fit the samples.
    """
    labels = samples.labels
    if samples.test:
        held_out = 0
    requirement = 'must be "iid" or "owner" if a sample has several labels'
    require(labels.ndim == 1 or split in ("iid", "owner"), "split", split, requirement)

    order = rng.permutation(len(labels))
    test_count = round(held_out * len(order))
    test = order[:test_count]
    train = order[test_count:]
    require(len(test) > 0 or held_out == 0, "held_out", held_out, "must select at least one sample")
    if subsets > len(train):
        message = f"{subsets} devices cannot share {len(train)} training samples; use fewer devices"
        raise ConfigError(message, key="data", code="conflict")

    if sizes is not None:
        _check_sizes(list(sizes), subsets=subsets, samples=len(train), split=split)
        train = train[: sum(sizes)]
        subset_of = _sized_split(
            labels[train], sizes, rng, split=split, alpha=alpha, similarity=similarity
        )
    elif split == "label":
        subset_of = label_split(labels[train], subsets)
    elif split == "dirichlet":
        subset_of = dirichlet_split(_as_classes(labels[train]), subsets, alpha, rng)
    elif split == "similarity":
        random_count = int(similarity * len(train))
        shuffled = _even_split(random_count, subsets)
        ordered = _even_split(len(train) - random_count, subsets)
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
    if samples.test:
        test_features, test_labels = samples.test
    else:
        test_features = samples.features[test]
        test_labels = labels[test]
    test_arrays = {"features": test_features, "labels": test_labels}
    return Data(arrays, held_out=test_arrays, source_rows=train.astype(np.int64))


def _sized_split(
    labels: Array,
    sizes: Sequence[int],
    rng: Generator,
    *,
    split: SplitKind,
    alpha: float,
    similarity: float,
) -> Array:
    """Split samples that are in random order into subsets of the given sizes."""
    if split == "dirichlet":
        return sized_dirichlet_split(_as_classes(labels), sizes, alpha, rng)

    # The label split and the IID split are the similarity split with a similarity of 0 and 1.
    if split == "label":
        similarity = 0.0
    elif split == "iid":
        similarity = 1.0
    random_counts = (similarity * np.array(sizes)).astype(np.intp)
    subsets = np.arange(len(sizes))
    shuffled = subsets.repeat(random_counts)
    ordered = subsets.repeat(sizes - random_counts)
    first_labels = labels.reshape(len(labels), -1)[:, 0]  # a sample may have several labels
    return similarity_split(first_labels, shuffled, ordered)


def _as_classes(labels: Array) -> Array:
    """Return labels that can serve as classes, by replacing continuous labels with their decile."""
    if labels.dtype.kind != "f":
        return labels
    # Floats still count as classes if they have few distinct values.
    max_classes = max(_REGRESSION_BINS, len(labels) / _REGRESSION_BINS)
    if len(np.unique(labels)) <= max_classes:
        return labels
    boundaries = np.quantile(labels, np.arange(1, _REGRESSION_BINS) / _REGRESSION_BINS)
    return np.searchsorted(boundaries, labels)


def label_split(labels: Array, subsets: int) -> Array:
    """Assign samples to subsets in label order, with the same number of subsets per class.

    With as many subsets as classes, each subset is one class. With more, each class is divided
    evenly; with fewer, adjacent classes share a subset.
    """
    classes, class_of, counts = np.unique(labels, return_inverse=True, return_counts=True)
    order = np.argsort(class_of, kind="stable")
    class_starts = np.cumsum(counts) - counts
    rank_in_class = np.empty(len(labels), np.intp)
    rank_in_class[order] = np.arange(len(labels)) - np.repeat(class_starts, counts)

    # A sample's position in [0, 1) is (class + rank / class size) / classes. Keep it as a fraction
    # of integers, so that rounding cannot move a sample across a boundary.
    class_size = counts[class_of]
    numerators = class_of * class_size + rank_in_class
    denominators = len(classes) * class_size
    return np.asarray(numerators * subsets // denominators)


def dirichlet_split(labels: Array, subsets: int, alpha: float, rng: Generator) -> Array:
    """Divide each class among the subsets in proportions drawn from a Dirichlet distribution.

    If a subset stays empty, the whole split is drawn again.

    Args:
        labels: The class of each sample, shape (m,).
        subsets: The number of subsets.
        alpha: The concentration of the distribution. Smaller values give more non-IID subsets.
        rng: The generator of the proportions and of the order of the samples.

    Returns:
        The subset of each sample, shape (m,).

    Raises:
        ConfigError: Every attempt left a subset empty.
    """
    for _ in range(_MAX_DIRICHLET_ATTEMPTS):
        subset_of = _draw_dirichlet_split(labels, subsets, alpha, rng)
        if np.bincount(subset_of, minlength=subsets).min() > 0:
            return subset_of
    message = f"alpha = {alpha} left a subset empty in all {_MAX_DIRICHLET_ATTEMPTS} attempts"
    raise ConfigError(f"{message}; increase it or use fewer devices", key="alpha")


def _draw_dirichlet_split(labels: Array, subsets: int, alpha: float, rng: Generator) -> Array:
    """Space each class evenly over [0, 1), and give each subset an interval of random length."""
    classes = []
    for label in np.unique(labels):
        members = rng.permutation(np.flatnonzero(labels == label))
        proportions = rng.dirichlet(np.full(subsets, alpha))
        classes.append((members, proportions))

    subset_of = np.empty(len(labels), np.intp)
    for members, proportions in classes:
        # A random offset rounds every share without bias. Any fixed offset would favor some
        # subset: with 0, the first subset would receive a sample of every class.
        offset = rng.random()
        positions = (np.arange(len(members)) + offset) / len(members)
        boundaries = np.cumsum(proportions)[:-1]
        subset_of[members] = boundaries.searchsorted(positions, side="right")
    return subset_of


def similarity_split(labels: Array, shuffled: Array, ordered: Array) -> Array:
    """Assign some samples at random, and the rest in label order.

    This is the split of Karimireddy et al. (ICML 2020, Section 7), which ByzFL calls
    gamma_similarity_niid.

    Args:
        labels: The labels of all samples, which must be in random order.
        shuffled: The subsets of the first `len(shuffled)` samples.
        ordered: The subsets of the remaining samples, from the lowest label to the highest.
    """
    remaining_labels = labels[len(shuffled) :]
    ranks = np.argsort(remaining_labels, kind="stable").argsort()  # each sample's sorted position
    return np.concatenate([shuffled, ordered[ranks]])


def _even_split(samples: int, subsets: int) -> Array:
    """Assign consecutive samples to subsets whose sizes differ by at most one."""
    return np.arange(samples) * subsets // max(samples, 1)


def sized_dirichlet_split(
    labels: Array, sizes: Sequence[int], alpha: float, rng: Generator
) -> Array:
    """Fill subsets of the given sizes, each with its own Dirichlet(α) class preferences.

    The smallest subset draws first, and the largest gets the remaining samples. Subsets of equal
    size draw in random order.
    """
    classes, class_of = np.unique(labels, return_inverse=True)
    turn_of = np.full(len(labels), -1, np.intp)
    for turn, size in enumerate(sorted(sizes)):
        unassigned = np.flatnonzero(turn_of < 0)
        preferences = rng.dirichlet(np.full(len(classes), alpha))
        # Keep all odds above zero, because the preferred classes may have too few samples left.
        odds = preferences[class_of[unassigned]] + 1e-12
        members = rng.choice(unassigned, size, replace=False, p=odds / odds.sum())
        turn_of[members] = turn

    tie_breakers = rng.random(len(sizes))
    subset_of_turn = np.lexsort((tie_breakers, np.array(sizes)))
    return np.asarray(subset_of_turn[turn_of])


def _check_sizes(sizes: list[int], subsets: int, samples: int, split: SplitKind) -> None:
    if split == "owner":
        message = "sizes cannot be combined with a split by owner: the data determines the sizes"
        raise ConfigError(message, key="sizes", code="conflict")
    requirement = f"must be {subsets} positive integers, one per subset"
    require(len(sizes) == subsets and min(sizes) >= 1, "sizes", sizes, requirement)
    requirement = f"must sum to at most {samples:,} (the number of training samples)"
    require(sum(sizes) <= samples, "sizes", sizes, requirement)


def owner_split(owners: Array | None, subsets: int) -> Array:
    """Give each owner one subset, in ascending order of the owners' names."""
    if owners is None:
        fix = "set owner to a column of the table, or add the array owners to the .npz file"
        message = f'split = "owner" requires the owner of each sample; {fix}'
        raise ConfigError(message, key="owner", code="missing")
    names, subset_of = np.unique(owners, return_inverse=True)
    if len(names) != subsets:
        message = f"the data has {len(names)} owners, but there are {subsets} devices"
        raise ConfigError(f"{message}; use one device per owner", key="owner", code="mismatch")
    return subset_of
