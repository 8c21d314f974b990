"""The shared keys of problems with samples: data and splits."""

from dataclasses import replace
from pathlib import Path, PurePath
from typing import Any

import numpy as np
import pytest
from support.expected_errors import raises
from support.systems import native

from comlad.problems.datasets import SampleData


@pytest.fixture
def archive(tmp_path: Path) -> str:
    """40 samples: the labels 7 and 9 in turn, the feature their number, five owners."""
    np.savez(
        tmp_path / "my.npz",
        features=np.arange(40, dtype=np.uint8)[:, None],
        labels=np.tile([9, 7], 20),
        owners=np.repeat([10, 9, 8, 7, 6], 8),
    )
    return str(tmp_path / "my.npz")


def subsets_of(problem: SampleData, subsets: int) -> list[tuple[list[Any], list[int]]]:
    """The samples of each subset and their labels."""
    train = replace(problem, standardize=False).load(subsets, 0).train
    cuts = np.cumsum(train["sizes"])[:-1].tolist()
    features, labels = (np.split(train[name], cuts) for name in ("features", "labels"))
    return [(x.tolist(), y.tolist()) for x, y in zip(features, labels, strict=True)]


def test_labels_become_classes_in_ascending_order(archive: str) -> None:
    (first, classes), (second, others) = subsets_of(SampleData(data=archive, split="label"), 2)

    assert set(classes) == {0}
    assert set(others) == {1}
    assert {number % 2 for (number,) in first} == {1}
    assert {number % 2 for (number,) in second} == {0}


@pytest.mark.parametrize(("shape", "dtype"), [((4,), np.float64), ((2, 2), np.uint8)])
def test_only_images_stay_bytes(tmp_path: Path, shape: tuple[int, ...], dtype: type) -> None:
    np.savez(tmp_path / "my.npz", features=np.ones((10, *shape), np.uint8), labels=[0, 1] * 5)

    data = SampleData(data=str(tmp_path / "my.npz"), standardize=False).load(2, 0)

    assert data.train["features"].dtype == data.held_out["features"].dtype == dtype


def test_standardized_features_have_mean_0_and_variance_1(archive: str) -> None:
    features = SampleData(data=archive, standardize=True).load(2, 0).train["features"]

    assert features.mean() == pytest.approx(0)
    assert features.std() == pytest.approx(1)


class TestSplitByOwner:
    def test_gives_each_owner_a_subset_in_ascending_order(self, archive: str) -> None:
        subsets = subsets_of(SampleData(data=archive, split="owner"), 5)

        assert [{number // 8 for (number,) in numbers} for numbers, _ in subsets] == [
            {4 - k} for k in range(5)
        ]

    def test_is_the_default_with_a_column_of_owners(self, tmp_path: Path) -> None:
        rows = "".join(f"{i},{i % 2},{'ab'[i // 6]}\n" for i in range(12))
        (tmp_path / "my.csv").write_text("age,label,user\n" + rows)
        problem = SampleData(data=str(tmp_path / "my.csv"), owner="user", standardize=False)

        (first, _), (second, _) = subsets_of(problem, 2)

        assert max(first) < [6] <= min(second)

    def test_says_how_many_owners_there_are(self, archive: str) -> None:
        with raises("mismatch", "owner") as caught:
            SampleData(data=archive, split="owner").load(4, 0)

        assert "5 owners" in str(caught.value)

    def test_needs_training_samples_of_each(self, archive: str) -> None:
        with raises("conflict", "split"):
            SampleData(data=archive, split="owner", held_out=0.85).load(5, 0)

    def test_needs_owners(self) -> None:
        with raises("missing", "owner"):
            SampleData(split="owner").load(4, 0)


@pytest.mark.parametrize(("similarity", "share"), [(0.0, 0.95), (0.5, 0.55), (1.0, 0.15)])
def test_split_by_similarity_mixes_a_fraction_of_the_samples(
    similarity: float, share: float
) -> None:
    problem = SampleData(data="digits", split="similarity", similarity=similarity)

    shares = [np.bincount(labels).max() / len(labels) for _, labels in subsets_of(problem, 10)]

    assert np.mean(shares) == pytest.approx(share, abs=0.06)


class TestTestSet:
    def test_replaces_held_out_samples(self, tmp_path: Path) -> None:
        problem = self.with_test_set(tmp_path)

        data = problem.load(3, 0)

        assert sorted(data.train["features"].ravel().tolist()) == list(range(9))
        assert data.held_out["features"].tolist() == [[100], [101]]
        assert data.held_out["labels"].tolist() == [2, 3]  # of the classes of both sets

    def test_contradicts_held_out(self, tmp_path: Path) -> None:
        with raises("conflict", "held_out"):
            self.with_test_set(tmp_path, held_out=0.1).load(3, 0)

    def with_test_set(self, directory: Path, **parameters: Any) -> SampleData:
        np.savez(
            directory / "my.npz",
            features=np.arange(9)[:, None],
            labels=np.arange(9) % 3,
            test_features=np.array([[100], [101]]),
            test_labels=np.array([2, 5]),
        )
        return SampleData(data=str(directory / "my.npz"), standardize=False, **parameters)


def test_real_labels_are_no_classes(tmp_path: Path) -> None:
    (tmp_path / "my.csv").write_text("age,label\n40,1\n50,2.5\n")

    with raises("wrong-type", "data"):
        SampleData(data=str(tmp_path / "my.csv")).load(1, 0)


@pytest.mark.parametrize(
    ("data", "resolved"),
    [
        ("digits", "digits"),
        ("fashion-mnist", "fashion-mnist"),
        ("a9a", native("/exp/a9a")),
        ("./nets.py:data", native("/exp/nets.py:data")),
        (native("/data/a9a"), native("/data/a9a")),
    ],
)
def test_paths_are_relative_to_the_experiment(data: str, resolved: str) -> None:
    assert SampleData(data=data).resolve_paths(PurePath(native("/exp"))).data == resolved


def test_splits_60000_samples_into_1000_subsets(tmp_path: Path) -> None:
    labels = np.arange(60_000) % 10
    np.savez(tmp_path / "my.npz", features=labels[:, None], labels=labels)

    for split in ("label", "dirichlet", "iid", "similarity"):
        problem = SampleData(data=str(tmp_path / "my.npz"), split=split, alpha=1.0)
        assert problem.load(1000, 0).train["sizes"].min() > 0
