"""Properties of every problem."""

from functools import cache
from typing import Any, Protocol, cast

import numpy as np
import pytest
from numpy.typing import NDArray
from support.expected_errors import raises
from support.samples import fresh_rng, name_of

from comlad.problems import PROBLEMS, Data, FiniteSumObjective, LabelledObjective, Objective
from comlad.problems.datasets import select_subsets
from comlad.wire.arrays import decode_dataset, encode_dataset

N = 6
# Configurations, each with the factor between its loss and F, the sum of the f_k.
SAMPLES: list[tuple[dict[str, Any], float]] = [
    ({"kind": "least-squares", "samples": 20, "dimension": 31}, 1 / N),
    ({"kind": "linear-regression", "dimension": 7}, 1),
    (
        {
            "kind": "logistic-regression",
            "regularizer": "non-convex",
            "regularization": 0.1,
            "split": "dirichlet",
            "alpha": 5.0,
            "bias": True,
        },
        1 / N,
    ),
    ({"kind": "quadratic", "dimension": 9, "condition": 50.0}, 1),
    ({"kind": "ridge-regression", "regularization": 0.1}, 1 / N),
    ({"kind": "logistic-regression", "class_weights": (3.0, 0.5)}, 1 / N),
    ({"kind": "softmax-regression", "data": "wine", "class_weights": "balanced"}, 1 / N),
    ({"kind": "softmax-regression", "held_out": 0.8, "data_seed": 3}, 1 / N),
]
TABLES = [table for table, _ in SAMPLES]
SAMPLED = [table for table in TABLES if table["kind"] != "quadratic"]


def load(table: dict[str, Any], seed: int = 4) -> Data:
    return _load(tuple(table.items()), seed)


@cache
def _load(items: tuple[tuple[str, Any], ...], seed: int) -> Data:
    return PROBLEMS.read(dict(items)).load(N, seed)


def objective_of(table: dict[str, Any]) -> Objective:
    return PROBLEMS.read(table).objective(load(table))


def somewhere(objective: Objective, seed: int = 0) -> NDArray[np.float64]:
    return fresh_rng(seed).normal(0, 0.5, objective.dimension)


def test_covers_every_kind() -> None:
    others = {"torch", "script"}  # each has a file of tests

    assert {table["kind"] for table in TABLES} == set(PROBLEMS.builtin) - others


@pytest.mark.parametrize("table", TABLES, ids=name_of)
class TestEveryProblem:
    def test_gives_each_subset_the_bits_that_it_has_alone(self, table: dict[str, Any]) -> None:
        objective = objective_of(table)
        model = somewhere(objective)
        model.flags.writeable = False

        for subsets in ([3, 1], [5, 4, 1, 3, 2, 1, 0, 1]):
            together = objective.gradients(model, np.array(subsets))
            objective.evaluate(model)  # must change neither the model nor the data

            assert together.shape == (len(subsets), objective.dimension)
            assert together.dtype == np.float64
            for row, subset in zip(together, subsets, strict=True):
                (alone,) = objective.gradients(model, np.array([subset]))
                assert row.tobytes() == alone.tobytes()

    def test_is_a_finite_sum_unless_quadratic(self, table: dict[str, Any]) -> None:
        assert isinstance(objective_of(table), FiniteSumObjective) == (table in SAMPLED)

    def test_same_seed_gives_the_same_data(self, table: dict[str, Any]) -> None:
        first, second = (PROBLEMS.read(table).load(N, 4) for _ in range(2))

        for name, array in first.train.items():
            assert array.tobytes() == second.train[name].tobytes()

    def test_data_seed_replaces_the_runs_seed(self, table: dict[str, Any]) -> None:
        given = table | {"data_seed": 9}

        assert not differ(load(given, seed=1), load(given, seed=2))
        assert differ(load(given), load(table | {"data_seed": 1}))

    def test_gradients_from_decoded_data_have_the_same_bits(self, table: dict[str, Any]) -> None:
        objective = objective_of(table)
        encoded = encode_dataset(load(table).train)

        arrived = Data(decode_dataset(b"".join(encoded.pieces), encoded.digest().sha256))

        decoded = PROBLEMS.read(table).objective(arrived)
        model = somewhere(objective)
        expected = objective.gradients(model, np.arange(N))
        assert decoded.gradients(model, np.arange(N)).tobytes() == expected.tobytes()

    def test_rejects_missing_arrays(self, table: dict[str, Any]) -> None:
        with raises("missing"):
            PROBLEMS.read(table).objective(Data({}))

    def test_rejects_a_negative_seed(self, table: dict[str, Any]) -> None:
        with raises("invalid-value", "data_seed"):
            PROBLEMS.read(table | {"data_seed": -1})

    def test_configuration_round_trip(self, table: dict[str, Any]) -> None:
        problem = PROBLEMS.read(table)

        assert PROBLEMS.read(PROBLEMS.write(problem)) == problem


@pytest.mark.parametrize("table", SAMPLED, ids=name_of)
class TestFiniteSumObjectives:
    @pytest.mark.parametrize("max_size", [1, 40])
    def test_bits_do_not_depend_on_the_other_rows(
        self, table: dict[str, Any], max_size: int
    ) -> None:
        objective = sampled(table)
        model = somewhere(objective)
        rng = fresh_rng(max_size)
        subsets = rng.integers(N, size=9)
        samples = [
            rng.integers(objective.sizes[k], size=rng.integers(max_size) + 1) for k in subsets
        ]

        together = objective.sampled_gradients(model, subsets, samples)

        assert together.shape == (9, objective.dimension)
        for row, subset, chosen in zip(together, subsets, samples, strict=True):
            (alone,) = objective.sampled_gradients(model, np.array([subset]), [chosen])
            assert row.tobytes() == alone.tobytes()

    @pytest.mark.parametrize("count", [1, 3])
    def test_bits_do_not_depend_on_the_batch_sizes_of_other_rows(
        self, table: dict[str, Any], count: int
    ) -> None:
        objective = sampled(table)
        model = somewhere(objective)
        subsets = np.array([1, 4, 4])
        batches = [np.arange(count) % objective.sizes[k] for k in subsets]
        longer = np.zeros(7, np.intp)

        with_longer = objective.sampled_gradients(model, np.append(subsets, 2), [*batches, longer])

        without = objective.sampled_gradients(model, subsets, batches)
        assert with_longer[:3].tobytes() == without.tobytes()

    def test_all_samples_give_the_gradient(self, table: dict[str, Any]) -> None:
        objective = sampled(table)
        model = somewhere(objective)
        everything = [np.arange(size) for size in objective.sizes]

        estimates = objective.sampled_gradients(model, np.arange(N), everything)

        gradients = objective.gradients(model, np.arange(N))
        np.testing.assert_allclose(estimates, gradients, rtol=0, atol=1e-11)

    def test_single_samples_give_the_gradient_on_average(self, table: dict[str, Any]) -> None:
        objective = sampled(table)
        model = somewhere(objective)
        subset = 2
        singles = [np.array([sample]) for sample in range(objective.sizes[subset])]

        estimates = objective.sampled_gradients(model, np.full(len(singles), subset), singles)

        (gradient,) = objective.gradients(model, np.array([subset]))
        assert estimates.mean(axis=0) == pytest.approx(gradient, abs=1e-11)

    def test_repeated_samples_count_repeatedly(self, table: dict[str, Any]) -> None:
        objective = sampled(table)
        model = somewhere(objective)
        last = int(objective.sizes[3]) - 1
        singles = [np.array([0]), np.array([last])]

        (mean,) = objective.sampled_gradients(model, np.array([3]), [np.array([0, last, last])])

        first, other = objective.sampled_gradients(model, np.array([3, 3]), singles)
        assert mean == pytest.approx((first + 2 * other) / 3, abs=1e-11)

    def test_accepts_no_rows(self, table: dict[str, Any]) -> None:
        objective = sampled(table)

        estimates = objective.sampled_gradients(somewhere(objective), np.zeros(0, np.intp), [])

        assert estimates.shape == (0, objective.dimension)

    def test_does_not_modify_its_arguments(self, table: dict[str, Any]) -> None:
        objective = sampled(table)
        model = somewhere(objective)
        subsets = np.array([1, 2])
        chosen = np.array([0])
        for array in (model, subsets, chosen):
            array.flags.writeable = False

        first, again = (
            objective.sampled_gradients(model, subsets, [chosen, chosen]).tobytes()
            for _ in range(2)
        )

        assert first == again

    def test_bits_do_not_depend_on_subsets_without_samples(self, table: dict[str, Any]) -> None:
        whole = sampled(table)
        own = np.array([2, 3])
        train = select_subsets(load(table).train, own, whole.scales)

        part = cast("_Sampled", PROBLEMS.read(table).objective(Data(train)))

        model = somewhere(whole)
        chosen = [np.array([0])] * 2
        for few, every in ((part, whole), (flipped(part), flipped(whole))):
            gradients = few.gradients(model, own), few.sampled_gradients(model, own, chosen)
            expected = every.gradients(model, own), every.sampled_gradients(model, own, chosen)
            assert [x.tobytes() for x in gradients] == [x.tobytes() for x in expected]
        assert len(train["features"]) == whole.sizes[own].sum()

    def test_flipped_labels_change_the_gradients(self, table: dict[str, Any]) -> None:
        objective = sampled(table)
        opposite = flipped(objective)
        model = somewhere(objective)
        everything = [np.arange(size) for size in objective.sizes]

        estimates = opposite.sampled_gradients(model, np.arange(N), everything)

        gradients = opposite.gradients(model, np.arange(N))
        np.testing.assert_allclose(estimates, gradients, rtol=0, atol=1e-11)
        assert differ_much(gradients, objective.gradients(model, np.arange(N)))


SCALED = [
    {"kind": "least-squares", "samples": 20, "dimension": 31},
    {"kind": "logistic-regression", "split": "iid", "regularization": 0.0},
    {"kind": "softmax-regression", "split": "dirichlet"},
]


@pytest.mark.parametrize("table", SCALED, ids=name_of)
class TestScales:
    def test_replace_the_factor_of_a_subsets_sum(self, table: dict[str, Any]) -> None:
        whole = sampled(table)
        data = load(table)
        scales = 1 / data.train["sizes"].astype(float)

        means = cast(
            "_Sampled", PROBLEMS.read(table).objective(Data({**data.train, "scales": scales}))
        )

        model = somewhere(whole)
        subsets = np.arange(N)
        chosen = [np.array([0])] * N
        factors = (scales / whole.scales)[:, None]
        assert means.gradients(model, subsets) == pytest.approx(
            factors * whole.gradients(model, subsets)
        )
        assert means.sampled_gradients(model, subsets, chosen) == pytest.approx(
            factors * whole.sampled_gradients(model, subsets, chosen)
        )

    @pytest.mark.parametrize(
        "scales", [np.ones(5), np.ones(N, int), np.zeros(N), np.full(N, np.inf)]
    )
    def test_must_be_a_positive_number_for_each_subset(
        self, table: dict[str, Any], scales: NDArray[Any]
    ) -> None:
        train = {**load(table).train, "scales": scales}

        with raises("invalid-value", "scales"):
            PROBLEMS.read(table).objective(Data(train))


@pytest.mark.parametrize("classes", [np.array([9]), np.array([10.0]), np.array([10, 10])])
def test_refuses_classes_that_do_not_fit_the_labels(classes: NDArray[Any]) -> None:
    table = {"kind": "softmax-regression"}

    with raises("invalid-value", "classes"):
        PROBLEMS.read(table).objective(Data({**load(table).train, "classes": classes}))


@pytest.mark.parametrize("sizes", [[1, 0, 1, 0, 0, 0], [3, 0, 0, 0, 0, 0], [[1, 1, 1]]])
def test_linear_regression_has_a_row_for_each_subset_of_size_one(sizes: list[Any]) -> None:
    arrays = {"features": np.ones((3, 2)), "targets": np.ones(3), "sizes": np.array(sizes)}

    with raises("invalid-value", "sizes"):
        PROBLEMS.read({"kind": "linear-regression"}).objective(Data(arrays))


@pytest.mark.parametrize(("table", "unit"), SAMPLES)
def test_gradients_agree_with_the_loss(table: dict[str, Any], unit: float) -> None:
    if hasattr(PROBLEMS.read(table), "weights"):  # the loss counts samples, not subsets
        table = {**table, "weights": "scaled"}
    objective = objective_of(table)
    model = somewhere(objective)
    gradient = unit * objective.gradients(model, np.arange(N)).sum(axis=0)

    for seed in range(2):
        direction = fresh_rng(seed).normal(0, 1, objective.dimension)
        step = 1e-5 * direction
        slope = (objective.loss(model + step) - objective.loss(model - step)) / 2e-5
        assert slope == pytest.approx(gradient @ direction, rel=1e-5)


class _Sampled(Objective, FiniteSumObjective, Protocol):
    """A finite-sum objective of comlad's own."""

    scales: NDArray[np.float64]


def sampled(table: dict[str, Any]) -> _Sampled:
    return cast("_Sampled", objective_of(table))


def flipped(objective: _Sampled) -> _Sampled:
    assert isinstance(objective, LabelledObjective)
    return cast("_Sampled", objective.with_flipped_labels())


def differ_much(first: NDArray[np.float64], second: NDArray[np.float64]) -> bool:
    return bool(np.abs(first - second).max() > 1e-3)


def differ(first: Data, second: Data) -> bool:
    return any(
        array.tobytes() != second.train[name].tobytes() for name, array in first.train.items()
    )
