import numpy as np
import pytest
from support.samples import fresh_rng

from comlad.problems import PROBLEMS
from comlad.problems.datasets import Data, SampleData

NETWORK = pytest.param("torch", marks=pytest.mark.torch)


def test_a_sample_has_as_many_subsets_and_fewer_samples() -> None:
    data = SampleData(split="label").load(10, 0)

    few = data.sampled(50, fresh_rng())

    assert few.train["features"].shape == (50, 8, 8)
    assert few.train["sizes"].shape == (10,)
    assert few.train["sizes"].sum() == len(few.train["labels"]) == 50
    assert len(few.held_out["labels"]) == 50
    # Each subset is one class here, so that the labels tell whether sizes still fit.
    sizes = few.train["sizes"].astype(int)
    assert few.train["labels"].tolist() == np.repeat(np.arange(10), sizes).tolist()


def test_a_sample_keeps_the_number_of_classes() -> None:
    labels = np.array([0, 0, 5, 0, 0, 0])
    data = Data({"features": labels[:, None], "labels": labels, "sizes": np.array([2, 4])})

    for seed in range(10):
        few = data.sampled(2, fresh_rng(seed))

        assert few.train["labels"].max() == 5


def test_a_sample_of_real_targets_need_not_have_the_largest() -> None:
    targets = np.append(np.zeros(99), 1e6)
    data = Data({"features": targets[:, None], "labels": targets, "sizes": np.array([100])})

    assert data.sampled(2, fresh_rng()).train["labels"].tolist() == [0, 0]


def test_a_sample_of_all_is_the_data() -> None:
    data = SampleData(split="label").load(3, 0)

    everything = data.sampled(10_000, fresh_rng())

    for name, array in data.train.items():
        assert everything.train[name].tobytes() == array.tobytes()


@pytest.mark.parametrize("kind", [*sorted(PROBLEMS.builtin.keys() - {"torch", "script"}), NETWORK])
def test_a_sample_is_data_of_the_same_problem(kind: str) -> None:
    problem = PROBLEMS.read({"kind": kind})
    data = problem.load(5, 0)

    few = problem.objective(data.sampled(40, fresh_rng()))

    objective = problem.objective(data)
    model = np.zeros(objective.dimension)
    assert few.dimension == objective.dimension
    assert few.loss(model) == pytest.approx(objective.loss(model), rel=0.5)


@pytest.mark.parametrize(
    ("subsets", "holders", "expected"),
    [
        (
            10,
            "",
            "1,438 samples of 10 classes in 10 subsets: 136 to 154 samples, 1 class each; "
            "359 test samples",
        ),
        (
            3,
            "2 subsets for a device in a round",
            "1,438 samples of 10 classes in 3 subsets: 473 to 491 samples, 4 classes each; "
            "2 subsets for a device in a round; 359 test samples",
        ),
        (1, "", "1,438 samples of 10 classes; 359 test samples"),
    ],
)
def test_description_has_samples_and_classes(subsets: int, holders: str, expected: str) -> None:
    assert SampleData(split="label").load(subsets, 0).describe(holders) == expected


def test_data_without_samples_has_no_description() -> None:
    assert PROBLEMS.read({"kind": "quadratic"}).load(3, 0).describe() is None


def test_a_sample_of_integer_targets_need_not_have_the_largest() -> None:
    counts = np.append(np.zeros(99, int), 10**6)
    arrays = {"features": counts[:, None], "labels": counts, "sizes": np.array([100])}

    sampled = Data(arrays | {"classes": np.array([0])}).sampled(2, fresh_rng())

    assert sampled.train["labels"].tolist() == [0, 0]
