import math

import numpy as np
import pytest
from support.attack_samples import regression_view, view_of
from support.samples import fresh_rng

from comlad.algorithms.attacks._reversed import (
    FallOfEmpires,
    GradientAscent,
    InnerProductManipulation,
    NormHiding,
    SignFlip,
)

ROWS = [[1.0, 5], [2, 5], [6, 5]]


class TestSignFlip:
    def test_sends_the_own_vector_times_its_factor(self) -> None:
        view = regression_view()

        assert SignFlip()(view).tolist() == (-2 * view.honest).tolist()
        assert SignFlip(-0.25)(view).tolist() == (-0.25 * view.honest).tolist()

    def test_sends_the_reversed_mean(self) -> None:
        assert SignFlip(-1.0, "mean")(view_of(ROWS)).tolist() == [-3, -5]

    def test_sends_the_reverse_of_a_random_honest_vector(self) -> None:
        views = [view_of(ROWS, seed=seed) for seed in range(30)]

        sent = {tuple(SignFlip(-1.0, "random")(view).tolist()) for view in views}

        assert sent == {(-1, -5), (-2, -5), (-6, -5)}


def test_gradient_ascent_sends_the_own_vector_times_minus_its_factor() -> None:
    view = view_of([[1, -5], [2, 5]])

    assert GradientAscent()(view).tolist() == [-1, 5]
    assert GradientAscent(100)(view).tolist() == [-100, 500]


def test_ipm_and_foe_send_negative_multiples_of_the_mean() -> None:
    view = view_of(ROWS)

    assert InnerProductManipulation()(view) == pytest.approx([-0.3, -0.5])
    assert FallOfEmpires()(view) == pytest.approx([-0.3, -0.5])
    assert (
        InnerProductManipulation(2)(view).tolist() == FallOfEmpires(3)(view).tolist() == [-6, -10]
    )


@pytest.mark.parametrize(("epsilon", "reversed_"), [(2.2, False), (2.3, True)])
def test_ipm_reverses_the_mean_of_all_if_epsilon_is_large(epsilon: float, reversed_: bool) -> None:
    """Xie et al.: with 20 Byzantine devices of 65 that is ε > 45/20."""
    rows = fresh_rng().normal(3, 1, (65, 4))
    vector = InnerProductManipulation(epsilon)(view_of(rows, byzantine=range(20)))
    honest = rows[20:]

    aggregate = (honest.sum(axis=0) + 20 * vector) / 65

    assert (aggregate @ honest.mean(axis=0) < 0) == reversed_


class TestNormHiding:
    LADDER = np.outer(np.arange(1, 11), [0.6, 0.8])  # norms 1, 2, …, 10

    def test_points_against_the_mean(self) -> None:
        vector = NormHiding()(view_of(self.LADDER))

        assert vector / np.linalg.norm(vector) == pytest.approx([-0.6, -0.8])

    def test_is_shorter_than_the_next_honest_vector_also_as_float32(self) -> None:
        vector = NormHiding(0.2)(view_of(self.LADDER, byzantine=(8, 9)))

        assert np.linalg.norm(vector) == pytest.approx(7, rel=2e-6)
        assert np.linalg.norm(vector.astype(np.float32)) < 7

    @pytest.mark.parametrize("seed", range(3))
    @pytest.mark.parametrize(("f", "beta"), [(30, 0.3), (10, 0.2), (49, 0.5)])
    def test_is_as_long_as_an_aggregator_accepts_that_drops_the_longest(
        self, f: int, beta: float, seed: int
    ) -> None:
        """Of 100 vectors the aggregator keeps the ⌈(1 − β) 100⌉ shortest."""
        rng = fresh_rng(seed)
        rows = rng.normal(1, 1, (100, 3)) * rng.exponential(1, (100, 1))
        length = float(np.linalg.norm(NormHiding(beta)(view_of(rows, byzantine=range(f)))))

        def kept(length: float) -> int:
            norms = np.array([length] * f + [float(np.linalg.norm(row)) for row in rows[f:]])
            order = np.argsort(norms, kind="stable")[: math.ceil((1 - beta) * 100)]
            return int((order < f).sum())

        assert kept(length) == f
        assert kept(length * (1 + 2e-6)) < f

    def test_is_the_shortest_if_the_aggregator_keeps_fewer_than_f(self) -> None:
        vector = NormHiding(0.7, 4)(view_of(self.LADDER))

        assert np.linalg.norm(vector) == pytest.approx(1, rel=2e-6)
