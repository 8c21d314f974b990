"""The history filter, and the sketch in which it stores the histories."""

from dataclasses import replace
from typing import Any
from unittest.mock import patch

import numpy as np
import pytest
from support.expected_errors import raises

import comlad
from comlad.algorithms.aggregation import (
    Aggregation,
    AggregatorCapabilities,
    Context,
    NormOverflowError,
    Rows,
    SharedMask,
    States,
)
from comlad.algorithms.aggregation._history_filter import HistoryFilter
from comlad.algorithms.aggregation._reweighting import CAF
from comlad.algorithms.aggregation._sketch import BUCKETS, sketch
from comlad.rng import keyed_generator

FILTER = Aggregation(HistoryFilter())
DEFAULT = Aggregation.from_table({"kind": "history-filter", "before": [{"kind": "arc"}]})
KEY = bytes(range(16))
OTHER_KEY = bytes(range(1, 17))
LONG = 3 * BUCKETS + 5

# For `steady_bias` with f = 1: the four shares, and the first value of the last device's history.
# They come from an independent prototype.
EXPECTED = [
    (0.2500, 0.2500, 0.2500, 0.2500, 0.4480),
    (0.2500, 0.2500, 0.2500, 0.2500, 0.8915),
    (0.3402, 0.3402, 0.3196, 0.0000, 0.8826),
    (0.2500, 0.2500, 0.2500, 0.2500, 1.3218),
    (0.3366, 0.3393, 0.3241, 0.0000, 1.3086),
    (0.2500, 0.2500, 0.2500, 0.2500, 1.7435),
    (0.3347, 0.3383, 0.3270, 0.0000, 1.7261),
]


def context(f: int, devices: Any, states: States | None = None) -> Context:
    return Context(f, np.random.default_rng(0), tuple(devices), states=states or {}, key=KEY)


def noise(*shape: int, seed: int = 0) -> Any:
    return np.random.default_rng(seed).standard_normal(shape)


def steady_bias(round: int) -> Any:
    """Four devices send orthogonal noise. The last one adds a steady bias to its smaller noise."""
    vectors = np.zeros((4, 41))
    vectors[range(4), 1 + 4 * round + np.arange(4)] = 1.0, 1.1, 1.2, 0.5
    vectors[3, 0] = 0.9
    return vectors


@pytest.mark.parametrize("growth", [1.0, 10.0, 1e-6])  # the scale of a round does not matter
def test_has_the_expected_shares_and_histories(growth: float) -> None:
    states: Any = {}
    for round, expected in enumerate(EXPECTED):
        vectors = growth**round * steady_bias(round)

        shares, states = HistoryFilter().coefficients(vectors, context(1, range(4), states))

        np.testing.assert_allclose([*shares, states[3][0]], expected, atol=1e-4)


def test_without_histories_is_caf_after_adding_noise_to_the_central_vectors() -> None:
    vectors = noise(9, 3) * np.arange(1, 10)[:, None]
    squared_distances = ((vectors[:, None] - vectors) ** 2).sum(axis=2)
    squared_radii = np.sort(squared_distances)[:, 6]  # each ball contains n − f = 7 vectors
    missing_noise = np.maximum(np.median(squared_radii) - squared_radii, 0)
    with_noise = np.hstack([vectors, np.diag(np.sqrt(missing_noise))])

    shares, _ = HistoryFilter().coefficients(vectors, context(2, range(9)))

    np.testing.assert_allclose(shares @ with_noise, CAF()(with_noise, context(2, range(9))))


@pytest.mark.parametrize("dimension", [500, LONG])
def test_removes_most_of_a_bias_that_no_single_round_shows(dimension: int) -> None:
    def mean_bias(*, remembers: bool) -> float:
        states: States = {}
        biases = []
        for round in range(60):
            vectors = noise(10, dimension, seed=round) / np.sqrt(dimension)
            vectors[7:] *= 0.95
            vectors[7:, 0] += 0.3  # the norms stay close to 1
            aggregate, new = DEFAULT.with_states(vectors, context(3, range(10), states))
            states = new if remembers else {}
            biases.append(aggregate[0])
        return float(np.mean(biases[30:]))

    # The mean has a bias of 0.3 × 3 / 10.
    assert mean_bias(remembers=False) > 0.07
    assert mean_bias(remembers=True) < 0.035


def test_a_rejected_device_returns_when_its_history_has_decayed() -> None:
    states: States = {3: 20 * np.eye(200)[0]}
    shares = []
    for round in range(400):
        vectors = noise(4, 200, seed=round)
        current, states = HistoryFilter().coefficients(vectors, context(1, range(4), states))  # type: ignore[assignment]
        shares.append(current[3])

    assert shares[0] == 0
    assert np.mean(shares[300:]) > 0.15


def test_an_absent_device_keeps_its_history_and_a_new_one_starts_without() -> None:
    _, first = FILTER.with_states(noise(5, 8), context(1, range(5)))
    vectors = noise(5, 8, seed=1)
    devices = (0, 1, 2, 3, 9)

    aggregate, second = FILTER.with_states(vectors, context(1, devices, first))
    from_zero = FILTER(vectors, context(1, devices, {**first, 9: np.zeros(8)}))

    assert second.keys() == {0, 1, 2, 3, 4, 9}
    assert np.array_equal(second[4], first[4])
    assert np.array_equal(aggregate, from_zero)


def test_does_not_depend_on_the_order_of_the_devices_or_prefer_a_sign() -> None:
    _, states = FILTER.with_states(noise(7, 30), context(2, range(7)))
    vectors = noise(7, 30, seed=1)
    order = [3, 0, 6, 1, 5, 2, 4]
    negated = {device: -history for device, history in states.items()}

    expected = FILTER(vectors, context(2, range(7), states))

    np.testing.assert_allclose(FILTER(vectors[order], context(2, order, states)), expected)
    np.testing.assert_allclose(FILTER(-vectors, context(2, range(7), negated)), -expected)


def test_is_the_mean_if_f_is_zero() -> None:
    vectors = noise(5, 8)

    np.testing.assert_allclose(DEFAULT(vectors, context(0, range(5))), vectors.mean(axis=0))


@pytest.mark.parametrize("dimension", [8, LONG])
@pytest.mark.parametrize("spread", [1.0, 1e-12, 0.0])
@pytest.mark.parametrize("value", [1e20, 1e140, 1e160, 1.7e308, np.nan])
def test_hostile_values_reach_neither_the_aggregate_nor_the_histories(
    value: float, spread: float, dimension: int
) -> None:
    states: States = {}
    for round in range(3):
        vectors = 1 + spread * noise(7, dimension, seed=round)
        vectors[5] = value
        vectors[6] = -value / 3

        with np.errstate(over="ignore", invalid="ignore"):  # as on the server
            aggregate, states = FILTER.with_states(vectors, context(2, range(7), states))

        assert np.abs(aggregate - 1).max() <= 5 * spread + 1e-15
        assert max(np.linalg.norm(history) for history in states.values()) < 10


@pytest.mark.parametrize("attacker", range(4))
@pytest.mark.parametrize("error", [1e-8, 1e-9, 1e-12, 1e-15])
def test_a_near_copy_of_equal_vectors_changes_nothing(attacker: int, error: float) -> None:
    # Rounding hides which row is the copy, so the products may be centered on it.
    states: States = {}
    for round in range(20):
        honest = noise(650, seed=round)
        vectors = np.tile(honest, (4, 1))
        vectors[attacker] *= 1 - error

        aggregate, states = DEFAULT.with_states(vectors, context(1, range(4), states))

        np.testing.assert_allclose(aggregate, honest, rtol=1e-8)
        assert all(np.isfinite(history).all() for history in states.values())


def test_reports_that_most_distances_overflow() -> None:
    with pytest.raises(NormOverflowError):
        FILTER(1e200 * noise(4, 8), context(1, range(4)))


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
def test_lazy_rows_give_the_same_aggregate_histories_and_coefficients(dtype: Any) -> None:
    vectors = noise(7, LONG).astype(dtype)
    vectors[6] *= 50
    _, states = DEFAULT.with_states(vectors[::-1], context(2, range(7)))
    dense = replace(context(2, range(7), states), reports=[])
    lazy = replace(dense, reports=[])
    rows = Rows([(None, vector) for vector in vectors], LONG, vectors.dtype)

    expected, expected_states = DEFAULT.with_states(vectors, dense)
    found, found_states = DEFAULT.aggregate_lazy_rows(rows, lazy, np.empty(LONG))

    np.testing.assert_allclose(found, expected, atol=1e-6)
    np.testing.assert_allclose([*found_states.values()], [*expected_states.values()], atol=1e-6)
    factors, shares = (np.asarray(report.coefficients) for report in lazy.reports or ())
    np.testing.assert_allclose((factors * shares) @ vectors, expected, atol=1e-6)


@pytest.mark.parametrize(("dimension", "is_lazy"), [(40, False), (2**15, True)])
def test_only_a_large_matrix_is_read_as_lazy_rows(dimension: int, is_lazy: bool) -> None:
    aggregate = Aggregation.aggregate_lazy_rows

    with patch.object(Aggregation, aggregate.__name__, autospec=True, side_effect=aggregate) as spy:
        DEFAULT.with_states(noise(7, dimension), context(2, range(7)))

    assert spy.called == is_lazy


def test_an_aggregator_that_weighs_rows_must_keep_states() -> None:
    with raises("conflict"):
        AggregatorCapabilities(weighs_rows=True)

    assert AggregatorCapabilities(weighs_rows=True, uses_state=True).weighs_rows


@pytest.mark.parametrize("dimension", [40, LONG])
def test_the_columns_of_a_mask_act_like_vectors_with_zeros(dimension: int) -> None:
    masked_states: States = {}
    full_states: States = {}
    for round in range(3):  # the masks have different columns and lengths
        columns = np.arange(round, dimension, 3)
        full = np.zeros((4, dimension))
        full[:, columns] = noise(4, len(columns), seed=round)
        masked = replace(context(1, range(4), masked_states), mask=SharedMask(columns, dimension))

        found, masked_states = FILTER.with_states(full[:, columns], masked)
        expected, full_states = FILTER.with_states(full, context(1, range(4), full_states))

        np.testing.assert_allclose(found, expected[columns], atol=1e-12)
    np.testing.assert_allclose([*masked_states.values()], [*full_states.values()], atol=1e-12)


def test_is_refused_without_a_server_and_with_weights() -> None:
    with raises("conflict"):
        comlad.aggregate(noise(4, 8), "history-filter", f=1)
    with raises("conflict"):
        FILTER.check_weighted()


class TestSketch:
    def test_leaves_short_vectors_unchanged(self) -> None:
        vectors = noise(3, BUCKETS)

        assert np.array_equal(sketch(vectors, KEY), vectors)

    # Equal values would add up without the signs, and a stride would collide without the rotation.
    @pytest.mark.parametrize("stride", [1, BUCKETS])
    def test_preserves_the_norm_of_a_regular_vector(self, stride: int) -> None:
        vector = np.zeros((1, 200 * BUCKETS), np.float32)
        vector[0, ::stride] = 1

        result = sketch(vector, KEY)

        assert result.shape == (1, BUCKETS)
        assert np.linalg.norm(result) == pytest.approx(np.linalg.norm(vector), rel=0.05)

    def test_is_the_same_linear_map_for_any_number_of_rows(self) -> None:
        vectors = noise(40, 5 * BUCKETS + 1)  # more rows are read in narrower blocks

        total = sketch(vectors.sum(axis=0, keepdims=True), KEY)

        np.testing.assert_allclose(sketch(vectors, KEY).sum(axis=0), total[0], atol=1e-10)

    def test_adds_up_signed_and_rotated_chunks(self) -> None:
        # Checkpoints contain sketches, so the order of the random draws must not change either.
        chunks = noise(3, BUCKETS)
        rng = keyed_generator(KEY)
        expected = np.zeros(BUCKETS)
        for chunk in chunks:
            bits = np.unpackbits(np.frombuffer(rng.bytes(BUCKETS // 8), np.uint8))
            expected += np.roll(np.where(bits, chunk, -chunk), rng.integers(BUCKETS))

        (result,) = sketch(chunks.reshape(1, -1), KEY)

        np.testing.assert_allclose(result, expected, atol=1e-12)

    def test_places_the_columns_of_a_mask_in_every_block(self) -> None:
        columns = np.arange(0, LONG, 100)
        full = np.zeros((40, LONG))  # with this many rows, a block has only one chunk
        full[:, columns] = noise(40, len(columns))

        masked = sketch(full[:, columns], KEY, SharedMask(columns, LONG))

        assert np.array_equal(masked, sketch(full, KEY))

    def test_a_vector_that_hides_from_one_key_shows_with_a_different_key(self) -> None:
        visible = noise(1, 2 * BUCKETS)
        visible[0, BUCKETS:] = 0
        # The sketch of this vector tells where each coordinate of the second chunk goes.
        probe = np.zeros_like(visible)
        probe[0, BUCKETS:] = np.arange(1, BUCKETS + 1)
        (sources,) = sketch(probe, KEY)
        hidden = visible.copy()
        coordinates = BUCKETS + np.abs(sources).astype(int) - 1
        hidden[0, coordinates] = -np.sign(sources) * sketch(visible, KEY)[0]

        assert not sketch(hidden, KEY).any()
        assert np.linalg.norm(sketch(hidden, OTHER_KEY)) > 0.9 * np.linalg.norm(hidden)
