"""Validated weights, on a quadratic loss whose best aggregate is known."""

from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
from support.expected_errors import raises
from support.samples import fresh_rng

from comlad.algorithms.aggregation import AGGREGATORS, Aggregation, Context, aggregate

RULE = Aggregation.of("validated-weights")
TARGET = np.array([1.0, 0.0])
HONEST = [[1.0, 0.1], [1.0, -0.1], [0.9, 0.2], [0.9, -0.2]]


def squared_error(candidate: Any) -> float:
    return float(np.sum((candidate - TARGET) ** 2))


def after_rounds(
    vectors: Any, rounds: int = 20, loss: Callable[[Any], float] = squared_error, **inputs: Any
) -> tuple[Any, Any]:
    defaults: dict[str, Any] = {"f": 1, "devices": tuple(range(len(vectors))), "states": {}}
    inputs = defaults | inputs
    for _ in range(rounds):
        context = Context(generator=fresh_rng(), validation_loss=loss, **inputs)
        result, inputs["states"] = RULE.with_states(np.asarray(vectors), context)
    return result, inputs["states"]


def test_follows_an_example_computed_by_hand() -> None:
    # The last vector is clipped to 2. With the loss −a, the leave-one-out losses deviate from their
    # median by (0, 1, −3) / 3, so the unit is 1/3, and the scores change by 0.2 · (0, 1, −3).
    result, states = after_rounds([[1.0], [2.0], [-8.0]], rounds=1, loss=lambda a: -float(a[0]))

    # The veto drops the last vector, but does not change its score.
    weights = np.exp([0, 0.2, -np.inf])
    assert list(states.values()) == pytest.approx([0, 0.2, -0.6])
    assert result == pytest.approx([weights @ [1, 2, -2] / weights.sum()])


@pytest.mark.parametrize("attack", [[-1.0, 0.0], [0.0, 0.0], [-1e300, 1e300], [np.nan, 0.0]])
def test_suppresses_a_harmful_vector_of_any_size(attack: list[float]) -> None:
    result, _ = after_rounds([*HONEST, attack])

    # The honest mean has an error of 0.0025. With the attack, the mean has at least 0.057.
    assert squared_error(result) < 0.035


def test_drops_at_most_f_devices() -> None:
    _, states = after_rounds([*HONEST, [-1.0, 0.0], [0.0, 1.0]])

    assert sum(score < -0.7 for score in states.values()) == 1
    assert max(states.values()) <= 0.7


@pytest.mark.parametrize(("scale", "offset"), [(1e-6, 3.0), (1e6, 0.0), (1.0, -5.0)])
def test_ignores_the_scale_and_offset_of_the_loss(scale: float, offset: float) -> None:
    vectors = [*HONEST, [-1.0, 0.0]]

    expected, _ = after_rounds(vectors, rounds=3)
    result, _ = after_rounds(vectors, rounds=3, loss=lambda a: scale * squared_error(a) + offset)

    assert result == pytest.approx(expected, abs=1e-6)


def test_is_the_weighted_mean_if_the_loss_is_always_zero() -> None:
    weights = np.array([1, 2, 3])

    result, _ = after_rounds(np.eye(3), loss=lambda _: 0.0, weights=weights)

    assert result == pytest.approx(weights / 6)


def test_lowers_the_score_of_the_only_vector_that_makes_the_loss_infinite() -> None:
    def loss(candidate: Any) -> float:
        return np.inf if candidate[0] < 0.7 else 1.0

    _, states = after_rounds([*HONEST, [-1.0, 0.0]], rounds=1, loss=loss)

    assert states[4] < 0


def test_keeps_the_score_of_an_absent_device() -> None:
    _, states = after_rounds(HONEST, devices=(0, 1, 2, 9), states={4: np.float64(-3)})

    assert states[4] == -3
    assert states.keys() == {0, 1, 2, 4, 9}


@pytest.mark.parametrize("f", [0, 1])
def test_computes_n_plus_f_plus_2_losses(f: int) -> None:
    candidates = []

    def loss(candidate: Any) -> float:
        candidates.append(candidate)
        return squared_error(candidate)

    after_rounds(HONEST, rounds=1, loss=loss, f=f)

    assert len(candidates) == len(HONEST) + f + 2


def test_returns_the_common_vector_if_all_are_equal() -> None:
    result, states = after_rounds([[3.0, -4.0]] * 5)

    assert result == pytest.approx([3, -4], rel=1e-15)
    assert not any(states.values())


def test_returns_a_single_vector() -> None:
    result, _ = after_rounds([[3.0, -4.0]], f=0)

    assert result.tolist() == [3, -4]


def test_does_not_depend_on_the_order_of_the_vectors() -> None:
    vectors = fresh_rng().normal(1, 1, (7, 2))
    order = fresh_rng().permutation(len(vectors))

    expected, expected_states = after_rounds(vectors, rounds=3)
    result, states = after_rounds(vectors[order], rounds=3, devices=tuple(order))

    assert result == pytest.approx(expected)
    assert [states[device] for device in order] == pytest.approx(
        [float(expected_states[device]) for device in order]
    )


def test_gives_float64_for_float32_and_does_not_change_the_vectors() -> None:
    vectors = np.array([*HONEST, [-3.0, 0.0]], np.float32)
    vectors.flags.writeable = False

    expected, _ = after_rounds(vectors.astype(np.float64), rounds=3)
    result, _ = after_rounds(vectors, rounds=3)

    assert result.dtype == np.float64
    assert result == pytest.approx(expected, abs=1e-5)


def test_drops_devices_with_at_most_the_byzantine_weight() -> None:
    weights = np.array([10, 10, 10, 10, 6, 6])

    _, states = after_rounds([*HONEST, [-1.0, 0.0], [0.0, 1.0]], f=10, weights=weights)

    assert [device for device, score in states.items() if score < -0.7] == [4]


def vetoed_rows(costs: list[float], **inputs: Any) -> list[int]:
    """Aggregate the unit vectors, so that the result lists their shares. The loss is linear."""
    inputs.setdefault("loss", lambda shares: float(shares @ costs))
    shares, _ = after_rounds(np.eye(len(costs)), rounds=1, **inputs)
    assert shares.sum() == pytest.approx(1)
    return [row for row, share in enumerate(shares) if share == 0]


class TestVeto:
    def test_stops_a_strike_by_the_device_with_the_highest_score(self) -> None:
        states = {4: np.float64(0.7)}

        result, _ = after_rounds([*HONEST, -TARGET], rounds=1, states=states)

        assert result[0] >= 0.9  # as in every honest vector

    @pytest.mark.parametrize(("f", "expected"), [(0, []), (1, [5]), (2, [5, 6])])
    def test_drops_the_f_most_harmful_vectors(self, f: int, expected: list[int]) -> None:
        assert vetoed_rows([0, 0, 0, 3, 4, 6, 5], f=f) == expected

    def test_keeps_all_vectors_if_each_is_needed(self) -> None:
        def loss(shares: Any) -> float:
            return float(np.sum((shares - [0.18, 0.19, 0.2, 0.21, 0.22]) ** 2))

        assert vetoed_rows([0] * 5, loss=loss, f=2) == []

    def test_keeps_a_vector_if_dropping_it_gives_the_same_loss(self) -> None:
        # The lower score already brings the share below 0.19.
        assert vetoed_rows([0] * 5, loss=lambda shares: max(shares[4], 0.19)) == []

    def test_drops_colluders_although_dropping_only_one_raises_the_loss(self) -> None:
        def loss(shares: Any) -> float:
            imbalance = abs(shares[3] - shares[4])
            return float(shares[3] + shares[4] + ((shares == 0).any() and 10 * imbalance))

        assert vetoed_rows([0] * 5, loss=loss, f=2) == [3, 4]

    def test_skips_a_device_with_more_than_f_samples(self) -> None:
        weights = np.array([10, 10, 10, 6, 11])

        assert vetoed_rows([0, 0, 3, 5, 6], weights=weights, f=10) == [3]

    def test_is_not_spent_on_a_device_that_has_lost_its_weight(self) -> None:
        devices = (0, 1, 2, 7, 9)

        assert vetoed_rows([0, 0, 3, 5, 6], devices=devices, states={9: np.float64(-5)}) == [3]

    def test_is_not_applied_if_it_makes_the_loss_infinite(self) -> None:
        assert vetoed_rows([0] * 5, loss=lambda shares: shares[4] or np.inf) == []

    def test_is_reported_as_a_coefficient_of_zero(self) -> None:
        reports: list[Any] = []

        vetoed_rows([0, 0, 1], reports=reports)

        (report,) = reports
        assert report.coefficients == pytest.approx([0.5, 0.5, 0])


def test_is_read_back_as_written() -> None:
    rule = AGGREGATORS.read({"kind": "validated-weights", "rate": 0.5, "memory": 0.8})

    assert AGGREGATORS.read(AGGREGATORS.write(rule)) == rule


def test_is_refused_outside_a_run() -> None:
    with raises("conflict", "aggregator"):
        aggregate(HONEST, "validated-weights", f=1)
