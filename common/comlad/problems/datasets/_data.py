"""The data of a problem: training samples grouped into subsets, and held-out samples."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Self, TypeGuard

import numpy as np
from numpy.random import Generator
from numpy.typing import NDArray

from comlad.errors import Notice, counted
from comlad.problems.datasets._encoding import Encoding

# The training arrays that are not indexed by sample.
_METADATA_ARRAYS = frozenset({"sizes", "scales", "classes", "class_weights"})

# Named arrays of float64, float32, int64 or uint8, the types that can be sent to a device.
Arrays = Mapping[str, NDArray[Any]]


@dataclass(frozen=True, slots=True)
class Data:
    """The data of a problem.

    The m training samples are split into N subsets, and f_k is the loss on subset k. A problem with
    samples has the arrays `features`, of shape (m, …), and `labels`, of shape (m,), or (m, …) for a
    custom loss. The training samples are sorted by subset, and come with these arrays:

    - `sizes` (N,): the number of samples per subset; 0 for subsets that this process lacks;
    - `scales` (N,), optional: the factor s_k of each subset's summed loss in f_k (default: N/m);
    - `classes` (1,), optional: the number of classes K, whose labels are 0..K−1 (default: the
      highest label + 1), or 0 if the labels are not classes;
    - `class_weights` (K,), optional: the loss weight of each class (default: 1).

    Attributes:
        train: The training arrays, which the server sends to the devices.
        held_out: The evaluation arrays, which stay on the server. It may be empty.
        copies: The indices of the subsets that `with_copies` added for Byzantine devices.
        encoding: The preprocessing of the samples. It is None on devices and for synthetic data.
        warnings: Messages about suspected problems with the data.
        validation: The arrays of `problem.validation`, which stay on the server. It may be empty.
        source_rows: The row of each training sample in the data source, shape (m,), or None if it
            is unknown. It lets devices reuse samples that they already have.
    """

    train: Arrays
    held_out: Arrays = field(default_factory=dict)
    copies: tuple[int, ...] = ()
    encoding: Encoding | None = None
    warnings: tuple[Notice, ...] = ()
    validation: Arrays = field(default_factory=dict)
    source_rows: NDArray[np.int64] | None = None

    def __post_init__(self) -> None:
        # `replace` keeps the rows even if its caller, such as a plugin, adds or drops samples.
        rows = self.source_rows
        if rows is not None and len(rows) != len(self.train.get("labels", ())):
            object.__setattr__(self, "source_rows", None)

    @property
    def has_classes(self) -> bool:
        """True if the training samples are split into subsets and labelled with classes."""
        if "sizes" not in self.train:
            return False
        if "classes" in self.train and not np.any(self.train["classes"]):
            return False
        return _are_classes(self.train.get("labels"))

    def with_copies(self, subsets: Collection[int], rng: Generator) -> Self:
        """Insert subsets of average size, each drawn at random from all training samples.

        Byzantine devices get such copies when the samples are split among the honest devices.

        Args:
            subsets: The indices of the new subsets in the result.
            rng: Draws the samples, without replacement within a subset.
        """
        sizes = self.train["sizes"].astype(np.int64)
        total = int(sizes.sum())
        average_size = round(sizes.mean())
        copies = sorted(subsets)

        members = np.split(np.arange(total), np.cumsum(sizes)[:-1])
        for subset in copies:
            members.insert(subset, _draw_indices(total, average_size, rng))

        chosen = np.concatenate(members)
        source_rows = None if self.source_rows is None else self.source_rows[chosen]
        train = _select_samples(self.train, chosen)
        train["sizes"] = np.array([len(indices) for indices in members], np.int64)
        if "scales" in train:
            # `copies` has positions in the result, but np.insert takes positions in the old array.
            positions = copies - np.arange(len(copies))
            train["scales"] = np.insert(train["scales"], positions, 1 / average_size)
        return replace(self, train=train, copies=tuple(copies), source_rows=source_rows)

    def without_copies(self) -> Self:
        """Undo `with_copies`."""
        if not self.copies:
            return self
        sizes = self.train["sizes"].astype(np.int64)
        kept = ~np.isin(np.arange(len(sizes)), self.copies)
        train = _select_samples(self.train, np.repeat(kept, sizes))
        for name in ("sizes", "scales"):
            if name in train:
                train[name] = train[name][kept]
        return replace(self, train=train, copies=())

    def sampled(self, count: int, rng: Generator) -> Self:
        """Draw up to `count` training and `count` held-out samples, for faster evaluation.

        The number of subsets stays the same, but some may become empty.
        """
        if "sizes" not in self.train:
            return self

        sizes = self.train["sizes"].astype(np.intp)
        chosen = _draw_indices(int(sizes.sum()), count, rng)
        labels = self.train.get("labels")
        # Include a sample with the highest label, because it determines the number of classes.
        if self.has_classes and labels is not None and labels[chosen].max() < labels.max():
            chosen[-1] = labels.argmax()
            chosen.sort()

        subset_of = np.searchsorted(np.cumsum(sizes), chosen, side="right")
        train = _select_samples(self.train, chosen)
        train["sizes"] = np.bincount(subset_of, minlength=len(sizes))
        if not self.held_out:
            return replace(self, train=train)

        any_array = next(iter(self.held_out.values()))
        rows = _draw_indices(len(any_array), count, rng)
        held_out = {name: array[rows] for name, array in self.held_out.items()}
        return replace(self, train=train, held_out=held_out)

    def describe(self, holders: str = "") -> str | None:
        """Summarize the data in one line; None for data without samples.

        For example "60,000 samples of 10 classes in 13 subsets: 310 to 9,120 samples, 2 to 10
        classes each; 10,000 test samples". `holders` describes which devices have the subsets.
        """
        if "labels" not in self.train or "sizes" not in self.train:
            return None

        train = self.without_copies().train
        labels = train["labels"]
        sizes = train["sizes"].astype(np.intp)
        summary = counted(len(labels), "sample")
        per_subset = _format_range(sizes, "sample")
        if self.has_classes:
            summary += " of " + counted(len(np.unique(labels)), "class")
            per_subset += ", " + _format_range(_classes_per_subset(labels, sizes), "class")

        if len(sizes) > 1:
            summary += f" in {len(sizes)} subsets: {per_subset} each"
            if holders:
                summary += f"; {holders}"
        if self.held_out:
            summary += "; " + counted(len(self.held_out["labels"]), "test sample")
        return summary


def select_subsets(train: Arrays, subsets: NDArray[np.intp], scales: NDArray[np.float64]) -> Arrays:
    """Keep only the samples of some subsets, without changing their functions f_k.

    Args:
        train: The training arrays; see `Data`. Without `sizes`, each subset has one sample.
        subsets: The indices of the subsets to keep.
        scales: The factor s_k of each of the N subsets, shape (N,).

    Returns:
        Training arrays in which the other subsets are empty. They may be views of `train`.
    """
    sizes = train.get("sizes", np.ones(len(scales), np.int64)).astype(np.int64)
    is_subset_kept = np.zeros(len(sizes), bool)
    is_subset_kept[subsets] = True
    is_sample_kept = np.repeat(is_subset_kept, sizes)

    kept_rows = np.flatnonzero(is_sample_kept)
    span = slice(kept_rows[0], kept_rows[-1] + 1)
    is_contiguous = is_sample_kept[span].all()  # then a slice avoids a copy
    selected = _select_samples(train, span if is_contiguous else is_sample_kept)
    selected["sizes"] = np.where(is_subset_kept, sizes, 0)
    selected["scales"] = scales

    # State the number of classes, because the highest label may not occur in the selected subsets.
    labels = train.get("labels")
    if _are_classes(labels) and "classes" not in train:
        selected["classes"] = np.array([labels.max() + 1], np.int64)
    return selected


def _classes_per_subset(labels: NDArray[Any], sizes: NDArray[np.intp]) -> NDArray[np.intp]:
    """Count the distinct labels in each subset."""
    classes, class_of = np.unique(labels, return_inverse=True)
    subset_of = np.repeat(np.arange(len(sizes)), sizes)
    # Encode each (subset, class) pair as one integer.
    pairs = np.unique(subset_of * len(classes) + class_of)
    return np.bincount(pairs // len(classes), minlength=len(sizes))


def _are_classes(labels: NDArray[Any] | None) -> TypeGuard[NDArray[Any]]:
    return labels is not None and labels.ndim == 1 and labels.dtype.kind in "iu"


def _select_samples(train: Arrays, chosen: NDArray[Any] | slice) -> dict[str, NDArray[Any]]:
    """Select samples; the caller must update `sizes`."""
    return {
        name: array if name in _METADATA_ARRAYS else array[chosen] for name, array in train.items()
    }


def _draw_indices(samples: int, count: int, rng: Generator) -> NDArray[np.int64]:
    """Draw up to `count` distinct indices below `samples`, and return them in ascending order."""
    if count >= samples:
        return np.arange(samples)
    return np.sort(rng.choice(samples, count, replace=False, shuffle=False))


def _format_range(counts: NDArray[np.intp], noun: str) -> str:
    least = int(counts.min())
    most = int(counts.max())
    return counted(most, noun) if least == most else f"{least:,} to {counted(most, noun)}"
