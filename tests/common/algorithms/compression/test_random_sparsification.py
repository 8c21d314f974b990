from collections import Counter
from itertools import combinations
from typing import Any

import numpy as np
import pytest
from scipy.stats import chisquare
from support.expected_errors import raises
from support.samples import dense, draws, fresh_rng, kept_indices

from comlad.algorithms.compression import Draws, RandomSparsification, mask_scope
from comlad.rng import _candidates, long_subset

pytestmark = pytest.mark.central

VECTOR = np.array([3.0, -1.0, 0.5, 10.0, 0.0, -7.0, 2.0, 2.0])
DRAWS = 6000
LONG = 2**20 + 1
SETS = list(combinations(range(5), 2))
KEY = bytes(range(16))


@pytest.mark.parametrize(
    ("keep", "dimension", "kept"),
    [(30, 100, 30), (0.3, 100, 30), (0.3, 12, 4), (1, 12, 1), (1.0, 12, 12), (0.001, 12, 1)],
)
def test_keep_is_a_number_or_a_fraction(keep: float, dimension: int, kept: int) -> None:
    payload = RandomSparsification(keep).compress(np.ones(dimension), draws())

    assert len(payload.values) == kept


@pytest.mark.parametrize("keep", [0, -1, 0.0, -0.5, 1.5, float("nan"), float("inf")])
def test_rejects_an_invalid_keep(keep: float) -> None:
    with raises("invalid-value", "keep"):
        RandomSparsification(keep)


@pytest.mark.parametrize("dimension", [1, 5, 255, 256])
def test_keeps_the_coordinates_with_the_smallest_draws_of_a_short_vector(dimension: int) -> None:
    order = np.argsort(fresh_rng().random(dimension))

    for count in {1, dimension, *range(2, dimension, 13)}:
        sparsifier = RandomSparsification(count)
        payload = sparsifier.compress(np.ones(dimension), draws())

        assert kept_indices(payload) == sorted(order[:count])
        assert sparsifier.draw_indices(dimension, draws()).tolist() == kept_indices(payload)


@pytest.mark.parametrize("dimension", [257, 2**20])
def test_keeps_numpys_sample_of_a_medium_vector(dimension: int) -> None:
    rng = fresh_rng()
    sample = rng.choice(dimension, 200, replace=False, shuffle=False)
    source = draws()

    payload = RandomSparsification(200).compress(np.ones(dimension), source)

    assert kept_indices(payload) == sorted(sample)
    assert source.rng.random() == rng.random()  # stage 2 of a chain continues here


@pytest.mark.parametrize("count", [1, LONG // 32, LONG // 4, LONG - 1, LONG])
def test_keeps_distinct_coordinates_from_all_parts_of_a_long_vector(count: int) -> None:
    indices = RandomSparsification(count).draw_indices(LONG, draws())

    assert len(indices) == count
    assert (np.diff(indices, prepend=-1, append=LONG) > 0).all()
    # The count in a part is hypergeometric, so its variance is below its mean.
    per_part = np.bincount(16 * indices // LONG, minlength=16)
    assert np.abs(per_part - count / 16).max() < 5 * np.sqrt(count / 16)


@pytest.mark.parametrize(("length", "count"), [(2, 1), (5, 1), (5, 2), (6, 3), (9, 2)])
@pytest.mark.parametrize("sparse_fraction", [0, 1], ids=["coins", "sorted draws"])
def test_the_method_for_long_vectors_draws_every_subset_equally_often(
    length: int, count: int, sparse_fraction: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    # On tiny vectors, repeated attempts are common, and so is a surplus of coins.
    monkeypatch.setattr("comlad.rng._MAX_SPARSE_FRACTION", sparse_fraction)
    rng = fresh_rng()

    counts = Counter(tuple(long_subset(rng, length, count).tolist()) for _ in range(DRAWS))

    assert counts.keys() == set(combinations(range(length), count))
    assert chisquare(list(counts.values())).pvalue > 0.001


def test_one_attempt_suffices_for_a_long_vector() -> None:
    # The fraction is just below 64/256. Without a margin, half of the attempts would fall short.
    rng = fresh_rng()

    lengths = [len(_candidates(rng, LONG, LONG // 4)) for _ in range(20)]

    assert min(lengths) >= LONG // 4


def test_scales_the_kept_values() -> None:
    payload = RandomSparsification(2, dtype="float64").compress(VECTOR, draws())

    assert payload.values.tolist() == [4 * VECTOR[index] for index in kept_indices(payload)]


def test_is_exact_if_all_coordinates_are_kept() -> None:
    sent = dense(RandomSparsification(8, dtype="float64").compress(VECTOR, draws()), 8)

    assert sent.tobytes() == VECTOR.tobytes()


@pytest.mark.long
def test_draws_every_subset_equally_often() -> None:
    compressor = RandomSparsification(2)
    source = draws()
    counts = dict.fromkeys(SETS, 0)

    for _ in range(DRAWS):
        first, second = kept_indices(compressor.compress(np.ones(5), source))
        counts[first, second] += 1

    assert chi_squared(counts) < 21.7  # 99 % quantile for 9 degrees of freedom


def chi_squared(counts: dict[tuple[int, int], int]) -> float:
    expected = DRAWS / len(SETS)
    return sum((count - expected) ** 2 / expected for count in counts.values())


class TestTheory:
    """LAD, Definition 2, with equality: E‖C(g) − g‖² = (Q/Q̂ − 1) ‖g‖² for every g."""

    @pytest.mark.parametrize("keep", [3, 8])
    def test_error_is_exactly_that_for_equal_magnitudes(self, keep: int) -> None:
        signs = np.array([1.0, -1, 1, -1, 1, 1, -1, -1])

        sent = dense(RandomSparsification(keep, dtype="float64").compress(signs, draws()), 8)

        assert ((sent - signs) ** 2).sum() == pytest.approx((8 / keep - 1) * 8)
        assert RandomSparsification(keep).delta(8) == pytest.approx(8 / keep - 1)

    def test_delta_and_bits_of_figure_6(self) -> None:
        # δ = 100/30 - 1. The values take 30 * 64 = 1,920 bits, and the indices log2 C(100, 30) =
        # 84.6.
        assert RandomSparsification(30).delta(100) == pytest.approx(2.333, abs=5e-4)
        assert RandomSparsification(30, dtype="float64").payload_bits(100) == pytest.approx(
            2004.6, abs=0.1
        )
        common = RandomSparsification(30, "common", "float64")
        assert common.payload_bits(100) == 1920


class TestUnscaled:
    """scaled = false, for error feedback."""

    SPARSE = RandomSparsification(3, dtype="float64", scaled=False)

    @pytest.mark.parametrize("index", ["auto", "seeded", "common"])
    def test_sends_values_unchanged(self, index: Any) -> None:
        compressor = RandomSparsification(3, index, "float64", scaled=False)

        sent = dense(compressor.compress(VECTOR, draws(mask_key=KEY)), 8)

        kept = np.flatnonzero(sent)
        assert sent[kept].tolist() == VECTOR[kept].tolist()

    def test_draws_the_same_coordinates_as_scaled(self) -> None:
        scaled = RandomSparsification(3, dtype="float64").compress(VECTOR, draws())

        payload = self.SPARSE.compress(VECTOR, draws())

        assert kept_indices(payload) == kept_indices(scaled)
        assert (8 / 3 * payload.values).tolist() == pytest.approx(scaled.values.tolist())

    @pytest.mark.parametrize("keep", [3, 8])
    def test_error_is_that_of_the_dropped_coordinates(self, keep: int) -> None:
        compressor = RandomSparsification(keep, dtype="float64", scaled=False)
        signs = np.array([1.0, -1, 1, 1, -1, 1, -1, 1])

        error = ((dense(compressor.compress(signs, draws()), 8) - signs) ** 2).sum()

        assert error == 8 - keep
        assert compressor.alpha(8) == keep / 8

    def test_alpha_includes_rounding(self) -> None:
        alpha = RandomSparsification(3, dtype="bfloat16", scaled=False).alpha(8)

        assert alpha == 3 / 8 * (1 - 2.0**-16)
        assert self.SPARSE.delta(8) is None


class TestCommonMask:
    COMMON = RandomSparsification(3, index="common", dtype="float64")

    def test_all_devices_keep_the_same_coordinates(self) -> None:
        payloads = [self.COMMON.compress(VECTOR, draws(s, KEY)) for s in range(5)]

        mask = self.COMMON.mask(8, KEY)
        for payload in payloads:
            assert kept_indices(payload) == mask.tolist()
            assert payload.values.tolist() == (VECTOR[mask] * (8 / 3)).tolist()

    def test_mask_is_computed_once_per_process(self) -> None:
        masks = [self.COMMON.compress(VECTOR, draws(mask_key=KEY)).indices for _ in range(3)]

        assert masks[0] is masks[1] is masks[2]
        assert masks[0] is not None
        assert not masks[0].flags.writeable

    def test_does_not_use_the_devices_random_numbers(self) -> None:
        rng = fresh_rng()

        self.COMMON.compress(VECTOR, Draws(lambda: rng, KEY))

        assert rng.random() == fresh_rng().random()

    @pytest.mark.parametrize(
        ("index", "values", "preserves"),
        [
            ("common", "float64", "linearity"),
            ("common", "float32", "equality"),
            ("seeded", "float64", "nothing"),
            ("auto", "float32", "nothing"),
        ],
    )
    def test_preserved_structure(self, index: Any, values: Any, preserves: str) -> None:
        compressor = RandomSparsification(3, index=index, dtype=values)

        assert compressor.preserves == preserves

    @pytest.mark.parametrize("keep", [6, 0.5])
    def test_keeps_the_same_coordinates_of_each_part(self, keep: float) -> None:
        whole = RandomSparsification(keep, index="common", parts=3)
        part = RandomSparsification(2, index="common")

        whole.check(12)
        mask = whole.mask(12, KEY)

        part_mask = part.mask(4, KEY)
        assert whole.kept_count(12) == 6
        assert mask.tolist() == [*part_mask, *(part_mask + 4), *(part_mask + 8)]

    @pytest.mark.parametrize(("keep", "parts"), [(3, 2), (5, 5), (4, 24)])
    def test_rejects_parts_that_do_not_divide(self, keep: int, parts: int) -> None:
        compressor = RandomSparsification(keep, index="common", parts=parts)

        with raises("invalid-value", "parts"):
            compressor.check(12)

    @pytest.mark.parametrize(
        ("index", "parts"), [("common", 0), ("common", -1), ("auto", 2), ("seeded", 2)]
    )
    def test_rejects_parts_without_a_common_mask(self, index: Any, parts: int) -> None:
        with raises("conflict" if parts > 1 else "invalid-value", "parts"):
            RandomSparsification(3, index=index, parts=parts)

    def test_is_one_linear_map(self) -> None:
        first = VECTOR
        second = fresh_rng().normal(size=8)

        maps = [dense(self.COMMON.compress(x, draws_of_key()), 8) for x in (first, second)]
        together = dense(self.COMMON.compress(2 * first - 4 * second, draws_of_key()), 8)

        assert together == pytest.approx(2 * maps[0] - 4 * maps[1])

    def test_sends_no_indices(self) -> None:
        payload = RandomSparsification(3, dtype="float64").compress(VECTOR, draws())

        assert len(payload.index_bytes) == 1
        assert self.COMMON.max_bytes(8) == 3 * 8


class TestSeededMask:
    SEEDED = RandomSparsification(3, index="seeded", dtype="float64")

    def test_mask_follows_from_the_key(self) -> None:
        keys = [KEY, bytes(16), bytes(range(1, 17))]

        payloads = [self.SEEDED.compress(np.arange(1000.0), draws(0, key)) for key in keys]

        for payload, key in zip(payloads, keys, strict=True):
            assert kept_indices(payload) == self.SEEDED.mask(1000, key).tolist()
            assert payload.values.tolist() == [i * (1000 / 3) for i in kept_indices(payload)]
        assert len({tuple(kept_indices(payload)) for payload in payloads}) == len(keys)

    def test_does_not_use_the_devices_random_numbers(self) -> None:
        rng = fresh_rng()

        self.SEEDED.compress(VECTOR, Draws(lambda: rng, KEY))

        assert rng.random() == fresh_rng().random()

    def test_sends_no_indices(self) -> None:
        assert self.SEEDED.index_bits(8) == 0
        assert self.SEEDED.max_index_bytes(8) == 0
        assert self.SEEDED.max_bytes(8) == 3 * 8
        assert self.SEEDED.payload_bits(8) == 3 * 64


@pytest.mark.parametrize(
    ("index", "scope"),
    [
        ("auto", "none"),
        ("seeded", "device"),
        ("common", "round"),
    ],
)
def test_mask_scope_follows_from_index(index: Any, scope: str) -> None:
    compressor = RandomSparsification(3, index=index)

    payload = compressor.compress(VECTOR, draws_of_key())

    assert mask_scope(compressor) == scope
    assert bool(payload.index_bytes) == (scope == "none")


def draws_of_key() -> Draws:
    return draws(mask_key=KEY)
