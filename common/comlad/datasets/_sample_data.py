"""The keys that all problems with samples share: the data, and how it is split."""

from dataclasses import dataclass, replace
from pathlib import PurePath
from typing import ClassVar, Literal, Self, TypeGuard

import numpy as np

from comlad.config import invalid, require
from comlad.datasets._data import Arrays, Data
from comlad.datasets._device_data import DEVICES, KEYS, check_keys
from comlad.datasets._encoding import (
    Encoding,
    Scales,
    balanced_weights,
    class_names,
    normal_name,
)
from comlad.datasets._plausibility import class_warnings, column_warnings
from comlad.datasets._samples import Array, Samples, listed
from comlad.datasets._sources import read_samples, resolve_data
from comlad.datasets._splits import SplitKind, split_samples
from comlad.datasets._table_files import is_table_file, read_private_table
from comlad.rng import Stream, run_generator

_HELD_OUT = 0.2
_MAX_CLASSES = 10**6


@dataclass(frozen=True, slots=True, kw_only=True)
class SampleData:
    """The data of a problem with samples; problems inherit from it.

    Args:
        data: "digits", "breast-cancer", "diabetes", "iris" or "wine" of scikit-learn;
            "fashion-mnist"; a directory of IDX files; a .csv, .tsv, .parquet, .npz or LIBSVM file;
            or FILE.py:FUNCTION. experiment.md describes them. "devices": each device has data of
            its own, which the server never gets; then the keys from `test` on can be given, too.
        label: The column of a table that has the labels.
        owner: The column of a table that says whose sample it is, such as a user or a hospital. It
            is no feature.
        split: How samples are split into subsets: "label", in the order of their labels (with as
            many devices as classes, one class each); "dirichlet", each class in random
            proportions from a Dirichlet distribution; "similarity", a fraction at random and the
            others sorted by label; "iid", at random; "owner", a subset for each owner (default:
            "owner" if the key `owner` is given, "label" for classes of images, else "iid").
        split_among: "honest": the samples are split among the honest devices, and each Byzantine
            one gets a random part of them as well; "all": among all devices, so that the samples
            of Byzantine ones are lost to training (default: "honest" if each device keeps one
            subset, the same devices are Byzantine in all rounds, and the split is not by owner
            or with `sizes`).
        weights: "equal": f_k is the mean loss of the m_k samples of subset k, and all vectors
            count the same; "samples": each vector counts m_k times in the rule, one sample one
            vote, as weights.md describes; "scaled": f_k is multiplied by
            N m_k / m, so that the mean of all gradients is that of all m samples, as gradient
            codes assume, but their lengths differ (default: "equal").
        alpha: Parameter of the Dirichlet distribution; small values give subsets of few classes.
        similarity: γ, the fraction of the samples that split = "similarity" splits at random.
        sizes: The number of training samples of each subset; any others are left out (default: all
            samples, as the split divides them).
        held_out: Fraction of the samples held out of training to measure accuracy (default: 0.2,
            or the test set that the data comes with). With "devices": of its own samples, by a
            device that reports.
        standardize: Whether features, and the labels of a regression, are scaled to mean 0 and
            variance 1 over the training samples, constant ones to 0. With "devices" the scales are
            combined from those of the devices; "test": they are those of the server's samples
            (default: labels, and features unless they are images or go to an embedding).
        data_seed: Seed of the split (default: the run's seed).
        classes: The labels of the classes in their order, or K for the labels 0 … K−1 (default:
            those in the data, with "devices" in `test`, in ascending order).
        class_weights: The factor of a sample's loss for each class; "balanced": those with which
            all classes count the same, with "devices" in `test` (default: 1).
        test: The server's own samples, on which the model is evaluated; named as in `data`.
        columns: The columns of the devices' tables without `label` (default: as in `test`).
        shape: The shape of a sample in other files of the devices (default: as in `test`).
        means: The mean of each feature, which devices subtract to standardize their samples
            (default: as `standardize` says).
        deviations: The standard deviation of each feature, by which devices then divide; a feature
            with 0 becomes 0 (default: as `standardize` says).
        label_scale: The mean and the standard deviation of the labels of a regression (default: as
            `standardize` says).
    """

    # Keys that devices do not need, and the server does not send to them.
    SERVER_ONLY: ClassVar[tuple[str, ...]] = (
        "data",
        "label",
        "owner",
        "split",
        "split_among",
        "alpha",
        "similarity",
        "sizes",
        "held_out",
        "standardize",
        "data_seed",
        "classes",
    )
    # Keys that not even devices with data of their own are sent.
    EVALUATION_KEYS: ClassVar[tuple[str, ...]] = ("test",)
    # Keys that need `data = "devices"`.
    DEVICE_KEYS: ClassVar[tuple[str, ...]] = KEYS

    data: str = "digits"
    label: str = "label"
    owner: str | None = None
    split: SplitKind | None = None
    split_among: Literal["honest", "all"] | None = None
    weights: Literal["equal", "samples", "scaled"] | None = None
    alpha: float = 0.5
    similarity: float = 0.5
    sizes: tuple[int, ...] | None = None
    held_out: float | None = None
    standardize: bool | Literal["test"] | None = None
    data_seed: int | None = None
    classes: int | tuple[int | str, ...] | None = None
    class_weights: Literal["balanced"] | tuple[float, ...] | None = None
    test: str | None = None
    columns: tuple[str, ...] | None = None
    shape: tuple[int, ...] | None = None
    means: tuple[float, ...] | None = None
    deviations: tuple[float, ...] | None = None
    label_scale: tuple[float, ...] | None = None

    def __post_init__(self) -> None:
        require(0 < self.alpha < np.inf, "alpha", self.alpha, "must be a positive number")
        requirement = "must be from 0 to 1"
        require(0 <= self.similarity <= 1, "similarity", self.similarity, requirement)
        held_out = self.held_out_fraction
        require(0 < held_out < 1, "held_out", held_out, "must be between 0 and 1")
        require((self.data_seed or 0) >= 0, "data_seed", self.data_seed, "must be at least 0")
        requirement = "must be true or false without the key test"
        require(self.standardize != "test" or bool(self.test), "standardize", "test", requirement)
        self._check_classes()
        if self.data == DEVICES:
            check_keys(self)
            return
        if not is_table_file(self.data):
            requirement = "must be left out, since only .csv, .tsv and .parquet files have columns"
            require(self.label == "label", "label", self.label, requirement)
            require(self.owner is None, "owner", self.owner, requirement)
        for key in self.DEVICE_KEYS:
            requirement = 'must be left out unless data = "devices"'
            require(getattr(self, key) is None, key, getattr(self, key), requirement)

    def _check_classes(self) -> None:
        classes, weights = self.classes, self.class_weights
        for key, value in (("classes", classes), ("class_weights", weights)):
            valid = value is None or not self.is_regression()
            require(valid, key, value, "must be left out in a regression")
        if classes is not None:
            count = classes if isinstance(classes, int) else len({*map(normal_name, classes)})
            valid = 2 <= count <= _MAX_CLASSES and (
                isinstance(classes, int) or count == len(classes)
            )
            requirement = "must be two or more different labels, or their number"
            require(valid, "classes", classes, requirement)
        if isinstance(weights, tuple):
            valid = all(0 < weight < np.inf for weight in weights)
            require(valid, "class_weights", weights, "must be positive numbers")

    @property
    def class_labels(self) -> tuple[str, ...] | None:
        """The labels that the key `classes` gives, as text."""
        classes = range(self.classes) if isinstance(self.classes, int) else self.classes
        return None if classes is None else tuple(map(str, classes))

    @property
    def held_out_fraction(self) -> float:
        """The fraction of the samples to hold out, if the data has no test set."""
        return _HELD_OUT if self.held_out is None else self.held_out

    @property
    def splits_among_honest(self) -> bool:
        """True if only honest devices get subsets, provided that each keeps its own."""
        if self.split_among is not None:
            return self.split_among == "honest"
        return self.data != DEVICES and self._split_kind != "owner" and self.sizes is None

    @property
    def _split_kind(self) -> SplitKind | None:
        return self.split or (None if self.owner is None else "owner")

    def resolve_paths(self, directory: PurePath) -> Self:
        """The same problem with the paths in `data` and `test` resolved against `directory`."""
        data = self.data if self.data == DEVICES else resolve_data(self.data, directory)
        return replace(self, data=data, test=self.test and resolve_data(self.test, directory))

    def load(self, subsets: int, seed: int) -> Data:
        """Read the samples, split them into subsets, and encode them."""
        samples = self.read_subsets(subsets)
        labels = np.append(samples.labels, samples.test[1]) if samples.test else samples.labels
        classes = self.class_labels or self.classes_of(self.data, labels)
        encoding = Encoding(self.label, samples.features.shape[1:], samples.columns, classes)
        samples = encoding.arranged(self.data, samples)
        data = self.split_into(subsets, seed, samples)
        if self.standardizes(encoding.shape):
            encoding = replace(encoding, scales=Scales.of(data.train["features"]))
        if self.standardizes_labels():
            encoding = replace(encoding, label_scale=Scales.of(data.train["labels"]))
        train, held_out = (
            self.encoded(encoding, part["features"], part["labels"])
            for part in (data.train, data.held_out)
        )
        train = {**data.train, **train, **self.class_arrays(encoding)}
        sizes = train["sizes"].astype(np.intp)
        if self.weights != "scaled":
            train["scales"] = 1 / sizes
        if classes and self.class_weights == "balanced":
            # If subsets count the same, the samples of a small one count more.
            shares = np.repeat(1 / sizes, sizes) if self.weights in (None, "equal") else None
            counts = np.bincount(data.train["labels"].astype(np.intp), shares, len(classes))
            train["class_weights"] = balanced_weights(counts)
        warnings = () if self.classes else class_warnings(encoding)
        warnings += tuple(column_warnings(encoding, samples))
        return Data(train, held_out, encoding=encoding, warnings=warnings)

    def encoded(self, encoding: Encoding, features: Array, labels: Array) -> Arrays:
        """Arranged samples as the problem's objective uses them."""
        return self.preprocessed(encoding.scaled(features, labels))

    def class_arrays(self, encoding: Encoding) -> Arrays:
        """The arrays `classes` and `class_weights` of the training data, as far as keys say."""
        if encoding.classes is None:
            return {}
        count, weights = len(encoding.classes), self.class_weights
        arrays: dict[str, Array] = {"classes": np.array([count], np.int64)}
        if isinstance(weights, tuple):
            requirement = f"must be {count} numbers, for {listed(encoding.classes)}"
            require(len(weights) == count, "class_weights", weights, requirement)
            arrays["class_weights"] = np.array(weights, np.float64)
        return arrays

    def classes_of(self, source: str, labels: Array) -> tuple[str, ...] | None:
        """The classes among the labels of a source, in ascending order; None for numbers."""
        return None if self.is_regression() else class_names(source, labels)

    def preprocessed(self, arrays: Arrays) -> Arrays:
        """`features` and `labels`, among other arrays, as the problem's objective uses them."""
        return arrays

    def standardizes(self, shape: tuple[int, ...]) -> bool:
        """Check whether samples of this shape are standardized: by default rows, but no images."""
        return len(shape) == 1 if self.standardize is None else bool(self.standardize)

    def standardizes_labels(self) -> bool:
        return self.is_regression() and self.standardize is not False

    def is_regression(self) -> bool:
        """Check whether the model's output estimates the label, a number."""
        return False

    def takes_numbers(self) -> bool:
        """Check whether labels may be real numbers."""
        return self.is_regression()

    def read(self) -> Samples:
        """The samples with the labels of their source."""
        return self.read_source(self.data)

    def read_source(self, source: str) -> Samples:
        """The samples of `data`, of `test` or of a device."""
        return read_samples(source, self.label, self.owner)

    def read_privately(self, source: str) -> Samples:
        """The samples of a device with a ledger, whose errors the server must not choose."""
        if is_table_file(source) and type(self).read_source is SampleData.read_source:
            return read_private_table(source, self.label)
        return self.read_source(source)

    def read_subsets(self, subsets: int) -> Samples:
        """The samples that are to be split into so many subsets."""
        return self.read()

    def blank_sample(self, encoding: Encoding) -> Arrays:
        """One encoded sample, which stands in for data that a process lacks."""
        label = np.zeros(1, np.float64 if encoding.classes is None else np.int64)
        return self.preprocessed({"features": np.zeros((1, *encoding.shape)), "labels": label})

    def split_into(self, subsets: int, seed: int, samples: Samples) -> Data:
        """Hold out samples if there is no test set, and split the others into subsets.

        Raises:
            ConfigError: The samples cannot be split like this.
        """
        if samples.test and self.held_out is not None:
            requirement = "must be left out, since the data has a test set of its own"
            raise invalid("held_out", self.held_out, requirement)
        # By label, a rare class of a table would have as many devices as a frequent one.
        are_image_classes = samples.features.ndim > 2 and not self.is_regression()
        split = split_samples(
            samples.labels,
            subsets,
            run_generator(seed if self.data_seed is None else self.data_seed, Stream.DATA),
            split=self._split_kind or ("label" if are_image_classes else "iid"),
            alpha=self.alpha,
            similarity=self.similarity,
            held_out=0 if samples.test else self.held_out_fraction,
            owners=samples.owners,
            sizes=self.sizes,
        )
        features, labels = samples.features[split.train], samples.labels[split.train]
        test_features, test_labels = samples.test or (
            samples.features[split.held_out],
            samples.labels[split.held_out],
        )
        return Data(
            {"features": features, "labels": labels, "sizes": split.sizes},
            {"features": test_features, "labels": test_labels},
        )


def is_on_devices(problem: object) -> TypeGuard[SampleData]:
    """Check whether a problem has `data = "devices"`."""
    return isinstance(problem, SampleData) and problem.data == DEVICES


def weights_by_samples(problem: object) -> bool:
    """Check whether a problem has `weights = "samples"`."""
    return isinstance(problem, SampleData) and problem.weights == "samples"
