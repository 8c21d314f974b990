import numpy as np
import pytest
from numpy.typing import NDArray
from support.expected_errors import raises
from support.samples import fresh_rng

from comlad.algorithms.coding import Cyclic, possible_subsets
from comlad.problems import LinearRegression, SoftmaxRegression

pytestmark = pytest.mark.central


def encode(
    coding: Cyclic,
    gradients: NDArray[np.float64],
    tasks: NDArray[np.intp],
    permutation: NDArray[np.intp],
) -> NDArray[np.float64]:
    return coding.encode(gradients, coding.subsets(tasks, permutation), tasks, len(permutation))


def encode_by_the_task_matrix(
    gradients: NDArray[np.float64],
    tasks: NDArray[np.intp],
    permutation: NDArray[np.intp],
    load: int,
) -> NDArray[np.float64]:
    """LAD, eq. (5): g_i = Σ_k ŝ(T_i, k) ∇f_{p_k}(x) / d, as one product with Ŝ."""
    n = len(gradients)
    matrix = np.zeros((n, n))
    for i in range(n):
        for j in range(load):
            matrix[i, (i + j) % n] = 1
    coded: NDArray[np.float64] = matrix[tasks] @ gradients[permutation] / load
    return coded


@pytest.mark.parametrize(("n", "load"), [(1, 1), (2, 2), (7, 1), (7, 3), (7, 7), (40, 11)])
def test_agrees_with_the_task_matrix(n: int, load: int) -> None:
    coding = Cyclic(load)
    gradients = fresh_rng().normal(0, 1, (n, 6))
    tasks, permutation = coding.draw(n, fresh_rng(1))

    coded = encode(coding, gradients, tasks, permutation)

    expected = encode_by_the_task_matrix(gradients, tasks, permutation, load)
    assert coded == pytest.approx(expected, rel=1e-12, abs=1e-14)


@pytest.mark.parametrize("dimension", [5000, 100_000, 300_000])
def test_long_gradients_give_the_same_bits(dimension: int) -> None:
    coding = Cyclic(3)
    gradients = fresh_rng().normal(0, 1, (5, dimension))
    tasks, permutation = coding.draw(5, fresh_rng(1))

    coded = encode(coding, gradients, tasks, permutation)

    part = slice(dimension - 1000, dimension)
    short = encode(coding, gradients[:, part], tasks, permutation)
    assert coded[:, part].tobytes() == short.tobytes()


class TestFixedTasks:
    """tasks = "fixed": each device keeps its own data."""

    @pytest.mark.parametrize("seed", [0, 1])
    def test_device_i_computes_subset_i(self, seed: int) -> None:
        tasks, permutation = Cyclic(tasks="fixed").draw(7, fresh_rng(seed))

        assert tasks.tolist() == permutation.tolist() == list(range(7))
        assert Cyclic(tasks="fixed").subsets(tasks, permutation).tolist() == [[i] for i in range(7)]

    def test_load_adds_the_subsets_of_the_next_devices(self) -> None:
        coding = Cyclic(3, tasks="fixed")

        subsets = coding.subsets(*coding.draw(4, fresh_rng()))

        assert subsets.tolist() == [[0, 1, 2], [1, 2, 3], [0, 2, 3], [0, 1, 3]]

    def test_leave_a_device_with_the_subsets_of_its_task(self) -> None:
        assert possible_subsets(Cyclic(tasks="fixed"), [4, 2], 5).tolist() == [2, 4]
        assert possible_subsets(Cyclic(2, tasks="fixed"), [4], 5).tolist() == [0, 4]
        assert possible_subsets(Cyclic(2), [4], 5).tolist() == [0, 1, 2, 3, 4]

    def test_do_not_use_random_numbers(self) -> None:
        rng = fresh_rng()

        Cyclic(tasks="fixed").draw(7, rng)

        assert rng.random() == fresh_rng().random()

    def test_arrays_are_independent(self) -> None:
        tasks, permutation = Cyclic(tasks="fixed").draw(3, fresh_rng())

        tasks[0] = 2

        assert permutation.tolist() == [0, 1, 2]


@pytest.mark.parametrize("load", [1, 4, 9])
def test_every_subset_is_computed_by_load_devices(load: int) -> None:
    coding = Cyclic(load)

    subsets = coding.subsets(*coding.draw(9, fresh_rng()))

    assert np.bincount(subsets.ravel(), minlength=9).tolist() == [load] * 9


def test_load_1_sends_the_gradient() -> None:
    coding = Cyclic(1)
    gradients = fresh_rng().normal(0, 1, (5, 3))
    tasks, permutation = coding.draw(5, fresh_rng())

    coded = encode(coding, gradients, tasks, permutation)

    assert coded.tobytes() == gradients[permutation[tasks]].tobytes()


@pytest.mark.parametrize("load", [0, -3])
def test_rejects_a_load_below_1(load: int) -> None:
    with raises("invalid-value", "load"):
        Cyclic(load)


@pytest.mark.parametrize(
    "problem", [LinearRegression(dimension=33), SoftmaxRegression(split="dirichlet")]
)
def test_honest_vectors_are_equal_if_load_is_n(
    problem: LinearRegression | SoftmaxRegression,
) -> None:
    n = 10
    objective = problem.objective(problem.load(n, 0))
    coding = Cyclic(n)
    gradients = objective.gradients(fresh_rng().normal(0, 1, objective.dimension), np.arange(n))

    coded = encode(coding, gradients, *coding.draw(n, fresh_rng()))

    assert {row.tobytes() for row in coded} == {coded[0].tobytes()}
    assert coded[0] == pytest.approx(gradients.mean(axis=0), rel=1e-9, abs=1e-12)


class TestTheory:
    """LAD, Section VI, over random T and p, within four standard errors."""

    DRAWS = 1500

    @pytest.mark.parametrize(("n", "honest", "d"), [(10, 7, 4)])
    def test_lemma_1(self, n: int, honest: int, d: int) -> None:
        # E‖(1/dH) h Ŝ − (1/N) 1‖²: coding the unit vectors gives the rows of Ŝ/d.
        deviations = [
            ((coded[:honest].mean(axis=0) - 1 / n) ** 2).sum() for coded in self.coded(np.eye(n), d)
        ]

        formula = (n - honest) * (n - d) / (d * honest * (n - 1) * n)
        self.assert_mean(deviations, formula)

    @pytest.mark.parametrize(("n", "d"), [(10, 3)])
    def test_lemma_2_with_equality(self, n: int, d: int) -> None:
        # The lemma has β² ≥ V = (1/N) Σ ‖∇f_k − µ‖²; with β² = V it is an equality.
        gradients = fresh_rng(3).normal(1, 2, (n, 4))
        mean = gradients.mean(axis=0)
        variance = ((gradients - mean) ** 2).sum(axis=1).mean()

        errors = [((coded[0] - mean) ** 2).sum() for coded in self.coded(gradients, d)]

        self.assert_mean(errors, (n - d) / (d * (n - 1)) * variance)

    @pytest.mark.long
    def test_is_unbiased(self) -> None:
        gradients = fresh_rng(3).normal(1, 2, (10, 1))

        sent = [float(coded[0, 0]) for coded in self.coded(gradients, 3)]

        self.assert_mean(sent, float(gradients.mean()))

    def coded(self, gradients: NDArray[np.float64], d: int) -> list[NDArray[np.float64]]:
        """The coded vectors of all devices in each of many draws."""
        coding = Cyclic(d, "redrawn")
        rng = fresh_rng(5)
        draws = (coding.draw(len(gradients), rng) for _ in range(self.DRAWS))
        return [encode(coding, gradients, *draw) for draw in draws]

    def assert_mean(self, values: list[float], formula: float) -> None:
        allowed = 4 * np.std(values) / np.sqrt(len(values))
        assert abs(np.mean(values) - formula) < allowed
