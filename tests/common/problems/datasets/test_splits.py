"""Splits into subsets and held-out samples."""

from functools import cache
from typing import Any

import numpy as np
import pytest
from support.expected_errors import raises

from comlad.errors import ErrorCode
from comlad.problems.datasets import SampleData, Samples
from comlad.problems.datasets._splits import SplitKind, dirichlet_split, sized_dirichlet_split

pytestmark = pytest.mark.central


@cache
def classes_by_subset(subsets: int, split: SplitKind, seed: int = 0) -> list[np.ndarray[Any, Any]]:
    """Number of samples of each class, for each subset."""
    train = SampleData(split=split).load(subsets, seed).train
    cuts = np.cumsum(train["sizes"])[:-1].tolist()
    parts = np.split(train["labels"], cuts)
    return [np.bincount(part, minlength=10) for part in parts]


def test_holds_out_a_fifth_of_the_digits() -> None:
    data = SampleData().load(10, 0)

    # A fifth of the 1,797 digits is held out.
    assert len(data.train["labels"]) == 1438
    assert len(data.held_out["labels"]) == 359
    assert data.train["features"].shape == (1438, 8, 8)


def test_training_and_held_out_images_are_distinct() -> None:
    data = SampleData().load(10, 0)

    images = np.concatenate([data.train["features"], data.held_out["features"]])

    assert len(np.unique(images, axis=0)) == 1797


class TestSplitByLabel:
    def test_ten_devices_get_one_class_each(self) -> None:
        counts = classes_by_subset(10, "label")

        assert [np.flatnonzero(count).tolist() for count in counts] == [[k] for k in range(10)]

    def test_twenty_devices_get_half_a_class_each(self) -> None:
        counts = classes_by_subset(20, "label")

        classes = [np.flatnonzero(count).tolist() for count in counts]
        assert classes == [[subset // 2] for subset in range(20)]
        for one, two in zip(counts[::2], counts[1::2], strict=True):
            assert abs(one.sum() - two.sum()) <= 1

    def test_five_devices_get_two_classes_each(self) -> None:
        counts = classes_by_subset(5, "label")

        classes = [np.flatnonzero(count).tolist() for count in counts]
        assert classes == [[2 * subset, 2 * subset + 1] for subset in range(5)]

    def test_four_devices_share_classes(self) -> None:
        counts = classes_by_subset(4, "label")

        classes = [np.flatnonzero(count).tolist() for count in counts]
        assert classes == [[0, 1, 2], [2, 3, 4], [5, 6, 7], [7, 8, 9]]

    def test_one_device_gets_all_samples(self) -> None:
        (counts,) = classes_by_subset(1, "label")

        assert counts.sum() == 1438


class TestOtherSplits:
    @pytest.mark.parametrize("split", ["label", "dirichlet", "iid", "similarity"])
    @pytest.mark.parametrize("subsets", [1, 7, 20])
    def test_use_every_sample_once(self, split: SplitKind, subsets: int) -> None:
        counts = classes_by_subset(subsets, split)
        whole = classes_by_subset(1, split)

        assert len(counts) == subsets
        assert sum(counts).tolist() == whole[0].tolist()  # type: ignore[union-attr]
        assert min(count.sum() for count in counts) > 0

    def test_iid_subsets_have_equal_sizes(self) -> None:
        sizes = [count.sum() for count in classes_by_subset(100, "iid")]

        assert max(sizes) - min(sizes) <= 1

    def test_iid_subsets_have_all_classes(self) -> None:
        for count in classes_by_subset(5, "iid"):
            assert count.min() > 10

    def test_dirichlet_subsets_are_uneven(self) -> None:
        shares = np.array([count / count.sum() for count in classes_by_subset(10, "dirichlet")])

        # With α = 0.5, one class has more than twice its share in every subset.
        assert shares.max(axis=1).min() > 0.2

    def test_large_alpha_gives_even_subsets(self) -> None:
        def unevenness(alpha: float) -> float:
            problem = SampleData(split="dirichlet", alpha=alpha)
            return float(problem.load(10, 0).train["sizes"].std())

        assert unevenness(1000.0) < unevenness(10.0) < unevenness(0.3)

    @pytest.mark.parametrize("split", ["dirichlet", "iid"])
    def test_depend_on_the_seed(self, split: SplitKind) -> None:
        first, second = (classes_by_subset(10, split, seed) for seed in (0, 1))

        assert np.array(first).tolist() != np.array(second).tolist()


class TestDirichletSplitFavorsNoSubset:
    @staticmethod
    def counts(labels: Any, alpha: float, sizes: list[int] | None = None) -> Any:
        """The samples of each class in 4 subsets, for 400 seeds: shape (400, 4, classes)."""
        counts = np.zeros((400, 4, labels.max() + 1))
        for seed, table in enumerate(counts):
            rng = np.random.default_rng(seed)
            if sizes is None:
                subset_of = dirichlet_split(labels, 4, alpha, rng)
            else:
                subset_of = sized_dirichlet_split(labels, sizes, alpha, rng)
            np.add.at(table, (subset_of, labels), 1)
        return counts

    @pytest.mark.long
    @pytest.mark.parametrize("sizes", [None, [50] * 4])
    def test_subsets_have_equally_many_classes_on_average(self, sizes: list[int] | None) -> None:
        counts = self.counts(np.arange(200) % 10, alpha=0.1, sizes=sizes)

        classes = (counts > 0).sum(axis=2).mean(axis=0)

        assert np.ptp(classes) < 0.35

    def test_any_subset_may_get_the_only_sample_of_a_class(self) -> None:
        counts = self.counts(np.array([0] * 40 + [1]), alpha=100.0)

        assert counts[:, :, 1].mean(axis=0) == pytest.approx([0.25] * 4, abs=0.07)

    @pytest.mark.long
    def test_shares_have_the_moments_of_the_dirichlet_distribution(self) -> None:
        shares = self.counts(np.arange(500) % 10, alpha=0.5) / 50

        variance = 0.25 * 0.75 / (4 * 0.5 + 1)
        assert shares.mean(axis=(0, 2)) == pytest.approx([0.25] * 4, abs=0.01)
        assert shares.var(axis=(0, 2)) == pytest.approx([variance] * 4, rel=0.1)


@pytest.mark.parametrize(
    ("key", "value", "code"),
    [
        ("alpha", 0.0, "invalid-value"),
        ("alpha", float("nan"), "invalid-value"),
        ("similarity", 1.5, "invalid-value"),
        ("owner", "ward", "conflict"),
        ("held_out", 0.0, "invalid-value"),
        ("held_out", 1.0, "invalid-value"),
    ],
)
def test_rejects_invalid_parameters(key: str, value: Any, code: ErrorCode) -> None:
    with raises(code, key):
        SampleData(**{key: value})


@pytest.mark.parametrize(
    ("problem", "subsets", "code", "key"),
    [
        (SampleData(), 1439, "conflict", "data"),
        (SampleData(split="label"), 1430, "conflict", "split"),
        (SampleData(split="dirichlet", alpha=1e-9), 10, "invalid-value", "alpha"),
        (SampleData(split="dirichlet", alpha=1e-320), 10, "invalid-value", "alpha"),
        (SampleData(held_out=1e-4), 10, "invalid-value", "held_out"),
        (SampleData(held_out=0.9999), 10, "conflict", "data"),
    ],
)
def test_rejects_impossible_splits(
    problem: SampleData, subsets: int, code: ErrorCode, key: str
) -> None:
    with raises(code, key):
        problem.load(subsets, 0)


@pytest.mark.parametrize("sizes", [None, (150,) * 5])
def test_dirichlet_split_of_continuous_targets_is_non_iid(sizes: tuple[int, ...] | None) -> None:
    samples = Samples(np.zeros((1000, 1)), np.linspace(0, 1, 1000))
    problem = SampleData(split="dirichlet", alpha=0.05, sizes=sizes)

    train = problem.split_into(5, 0, samples).train

    subsets = np.split(train["labels"], np.cumsum(train["sizes"])[:-1].tolist())
    shares = [np.histogram(own, 10, (0, 1))[0].max() / len(own) for own in subsets]
    assert np.mean(shares) > 0.3  # of a subset's most frequent decile; about 0.14 if IID
