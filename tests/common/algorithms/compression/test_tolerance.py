"""The comparison of a payload with a vector that is known up to rounding, as in an audit."""

from collections.abc import Iterable, Iterator
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
import pytest
from numpy.typing import NDArray
from support.samples import dense, draws, fresh_rng
from support.tools.audit_trials import COMPRESSOR_TABLES

from comlad.algorithms.compression import (
    COMPRESSORS,
    ChunkQuantization,
    Compressor,
    CompressorCapabilities,
    Identity,
    Payload,
    Qsgd,
    RandomSparsification,
    ScaledSign,
    StochasticQuantization,
    TernGrad,
    TopK,
    chain_compressors,
    chain_stages,
    could_produce,
)
from comlad.arrays.memory import read_only

pytestmark = pytest.mark.central

RANDOM = {"kind": "random-sparsification", "keep": 9}
TABLES: list[Any] = [
    *COMPRESSOR_TABLES,
    RANDOM | {"scaled": False},
    {"kind": "chunk-quantization", "bits": 4, "chunk": 8},
    {"kind": "qsgd", "levels": 1},
    {"kind": "stochastic-quantization", "range": [-1.0, 1.0]},
    *([RANDOM, {"kind": kind}] for kind in ("terngrad", "natural", "stochastic-quantization")),
]
ALL = [
    chain_compressors([*map(COMPRESSORS.read, each if isinstance(each, list) else [each])])
    for each in TABLES
]
Q = 29  # the last chunk is short
same_draws = partial(draws, 0, bytes(16))


def passes(compressor: Compressor, own: Any, other: Any, tolerance: Any, seed: int = 0) -> bool:
    """Audit a device that has compressed `other`, where the server has computed `own`."""
    same = partial(draws, seed, bytes(16))
    sent = compressor.compress(np.asarray(other), same())
    return could_produce(compressor, read_only(np.asarray(own)), tolerance, sent, same)


def with_one_change(values: NDArray[Any], positions: Iterable[int]) -> Iterator[NDArray[Any]]:
    """Copies in which one value is negated, zero, doubled, or has the next value's magnitude."""
    for position in positions:
        value = values[position]
        neighbor = values[(position + 1) % len(values)]
        for forged_value in {-value, 0, 2 * value, np.copysign(neighbor, value)} - {value}:
            forged = values.copy()
            forged[position] = forged_value
            yield forged


def test_covers_every_compressor() -> None:
    kinds = {COMPRESSORS.kind_of(stage) for each in ALL for stage in chain_stages(each)}

    assert kinds == set(COMPRESSORS.builtin)


def test_grants_no_tolerance_where_a_tiny_change_flips_a_large_value() -> None:
    stages = [stage for each in ALL for stage in chain_stages(each)]

    strict = [each for each in stages if not CompressorCapabilities.of(each).tolerates_rounding]

    assert strict == [each for each in stages if isinstance(each, ScaledSign | ChunkQuantization)]


@pytest.mark.parametrize("compressor", ALL, ids=repr)
class TestEveryCompressor:
    @pytest.mark.parametrize("trials", [3, pytest.param(30, marks=pytest.mark.long)])
    def test_passes_any_vector_within_the_tolerance(
        self, compressor: Compressor, trials: int
    ) -> None:
        for seed in range(trials):
            rng = fresh_rng(seed)
            # With ties and zeros, or zeros alone: there a last bit changes a choice.
            own = rng.normal(size=Q).round(seed % 5) * (seed != 2)
            for tolerance in (0, 1e-7, 1e-3, 0.1, 10):
                other = own + tolerance * rng.choice([-1, -0.3, 0, 1], Q)
                for dtype in (np.float64, np.float32):
                    allowed = tolerance * (1 + 1e-6)
                    assert passes(compressor, own.astype(dtype), other.astype(dtype), allowed, seed)

    def test_passes_honest_vectors_of_any_magnitude(self, compressor: Compressor) -> None:
        rng = fresh_rng()

        for magnitude in (1e-200, 1e-44, 1e-40, 1e-22, 1e-3, 1e25):  # float32 ends at 1e-45
            own = rng.normal(0, magnitude, Q)
            assert passes(compressor, own, own * (1 + 1e-15), tolerance=0), magnitude

    def test_fails_vectors_that_change_the_payload(self, compressor: Compressor) -> None:
        own = fresh_rng().normal(size=Q)
        honest = dense(compressor.compress(own, same_draws()), Q)
        others = [factor * own for factor in (-1, 0, 0.97, 1.03)]
        others += [np.roll(own, 1), *with_one_change(own, range(0, Q, 14))]

        for other in others:
            sent = compressor.compress(other, same_draws())
            change = np.abs(dense(sent, Q) - honest).max()
            if change > 0.02:  # more than the rounding of a scale to bfloat16
                assert not could_produce(compressor, own, 1e-7, sent, same_draws)

    def test_fails_a_single_forged_value_beside_honest_scales(self, compressor: Compressor) -> None:
        own = fresh_rng(1).normal(size=Q)
        honest = compressor.compress(own, same_draws())
        count = len(honest.values)

        for values in with_one_change(honest.values, {0, count // 2, count - 1}):
            forged = replace(honest, values=values)
            assert not could_produce(compressor, own, 1e-7, forged, same_draws)


class TestMargin:
    def test_each_coordinate_has_its_own_tolerance(self) -> None:
        own = np.array([1.0, -2.0, 0.0])
        tolerance = np.array([0.1, 0.001, 0.5])

        for shift in (*np.diag(tolerance), *np.diag(-tolerance)):
            assert passes(Identity("float64"), own, own + 0.99 * shift, tolerance)
            assert not passes(Identity("float64"), own, own + 1.01 * shift, tolerance)

    @pytest.mark.parametrize("dtype", [np.float32, np.float64])
    def test_adds_64_units_in_the_last_place_and_subnormal_numbers(self, dtype: Any) -> None:
        eps = float(np.finfo(dtype).eps)
        tiny = float(np.finfo(dtype).tiny)
        own = np.array([-4, 0], dtype)

        assert passes(Identity("float64"), own, [-4 * (1 + 64 * eps), tiny], tolerance=0)
        assert passes(Identity("float64"), own, [-4 * (1 - 64 * eps), -tiny], tolerance=0)
        assert not passes(Identity("float64"), own, [-4 * (1 + 66 * eps), 0], tolerance=0)
        assert not passes(Identity("float64"), own, [-4, 2 * tiny], tolerance=0)

    def test_a_chain_adds_the_rounding_of_stage_2_to_that_of_stage_1(self) -> None:
        chain = chain_compressors([TopK(1, "float32"), Identity("float64")])
        own = np.array([4 + 1e-9])  # stage 1 rounds it to 4
        honest = chain.compress(own, draws())

        def accepts(value: float) -> bool:
            return could_produce(chain, own, 0, replace(honest, values=np.array([value])), draws)

        assert accepts(4 + 4 * 60 * 2.0**-52)
        assert accepts(4 - 4 * 60 * 2.0**-52)
        assert not accepts(4 + 1e-9)

    def test_small_float16_values_may_have_the_spacing_of_a_different_exponent(self) -> None:
        # The largest value crosses a power of two, which doubles the spacing to 2^-28.
        small = 2.0**-29 * np.arange(1, 20, 2)
        own = np.append(1023, small)
        tolerance = np.append(0.5, 0 * small)
        honest = Identity("float16").compress(own, draws())
        coarser = Identity("float16").compress(np.append(1024, small), draws())
        coarser.values[0] = 1023

        assert not np.array_equal(coarser.values, honest.values)
        assert could_produce(Identity("float16"), own, tolerance, coarser, draws)
        assert not passes(Identity("float16"), own, np.append(1023, small + 2.0**-25), tolerance)

    def test_other_float_types_allow_no_error_from_larger_values(self) -> None:
        assert not passes(Identity("bfloat16"), [1.0, 1e-20], [1.0, 2e-20], tolerance=0)

    def test_the_rounding_of_two_levels_scales_with_the_largest_value(self) -> None:
        own = [0.0, 1000.0]

        # 64 units in the last place of 1,000 are 1.4e-11.
        assert passes(StochasticQuantization(), own, [1e-11, 1000], tolerance=0)
        assert not passes(StochasticQuantization(), own, [2e-11, 1000], tolerance=0)


class TestScales:
    @pytest.mark.parametrize("quantizer", [Qsgd(3), TernGrad(), ScaledSign()], ids=repr)
    def test_passes_vectors_whose_squares_overflow(self, quantizer: Compressor) -> None:
        own = fresh_rng().normal(0, 1e200, Q)

        assert passes(quantizer, own, own, tolerance=0)
        assert not passes(quantizer, own, 1.001 * own, tolerance=0)

    @pytest.mark.parametrize("quantizer", [Qsgd(3), TernGrad(), ScaledSign()], ids=repr)
    def test_passes_values_that_stage_1_has_rounded_to_zero(self, quantizer: Compressor) -> None:
        chain = chain_compressors([TopK(2), quantizer])

        assert passes(chain, np.zeros(4), np.zeros(4), tolerance=0)

    def test_a_zero_may_have_either_sign_but_a_tiny_value_may_not(self) -> None:
        chain = chain_compressors([TopK(3), ScaledSign()])

        for sign in (-1, 1):
            assert passes(chain, [0.0, 0.0, 3.0], [sign * 1e-30, sign * 1e-30, 3], tolerance=0)
            assert not passes(chain, [-sign * 1e-30, 0, 3], [sign * 1e-30, 0, 3], tolerance=0)

    def test_fails_levels_that_differ_from_the_fixed_range(self) -> None:
        own = np.array([-5.0, 5.0])
        sent = StochasticQuantization().compress(own, draws())

        assert not could_produce(StochasticQuantization((-1.0, 1.0)), own, 1e-4, sent, draws)


class TestChunkQuantization:
    def test_fails_values_on_the_wrong_side_of_the_root_mean_square(self) -> None:
        own = np.array([1.0, 2, 9])
        # Both levels are the true means of their groups, but 2 is below the threshold of 5.35.
        small_as_large = ChunkQuantization(2).compress(np.array([1, 5.5, 5.5]), draws())
        large_as_small = ChunkQuantization(2).compress(np.array([4.0, 4, 4]), draws())

        assert not could_produce(ChunkQuantization(2), own, 1e-4, small_as_large, draws)
        assert not could_produce(ChunkQuantization(2), own, 1e-4, large_as_small, draws)

    @pytest.mark.parametrize(
        ("scales", "codes"),
        [
            ("803f 0040", "70"),  # the honest offset 1 and step 2
            ("0000 0940", "70"),  # the offset 0, with its matching step 15/7
            ("803f 8040", "40"),  # the step 4, with the nearest level
        ],
    )
    def test_checks_the_offset_and_the_step(self, scales: str, codes: str) -> None:
        quantizer = ChunkQuantization(4)
        sent = quantizer.read(bytes.fromhex(scales + codes), b"", 2, None)

        is_accepted = could_produce(quantizer, np.array([1.0, 15.0]), 1e-4, sent, draws)

        assert is_accepted == (scales == "803f 0040")

    @pytest.mark.parametrize("bits", [1, 2, 4])
    def test_allows_the_rounding_errors_of_a_float32_sum_over_the_chunk(self, bits: int) -> None:
        quantizer = ChunkQuantization(bits, chunk=256)
        sent = quantizer.compress(np.full(8, 4.0), draws())

        def accepts(ulps: int) -> bool:
            own = np.full(8, 4 * (1 - ulps * 2.0**-23))
            return could_produce(quantizer, own, 0, sent, draws)

        assert accepts(256 + 60)
        assert not accepts(256 + 70)

    def test_a_scale_may_be_truncated_by_one_step_of_bfloat16(self) -> None:
        assert passes(ChunkQuantization(1), [1 + 2.0**-7], [1.0], tolerance=0)
        assert not passes(ChunkQuantization(1), [1 + 1.1 * 2.0**-7], [1.0], tolerance=0)

    def test_allows_the_underflow_of_float32(self) -> None:
        assert passes(ChunkQuantization(1), [0.0], [2.0**-120], tolerance=0)
        assert not passes(ChunkQuantization(1), [0.0], [2.0**-119], tolerance=0)

    def test_passes_small_values_that_are_rounded_to_zero(self) -> None:
        own = [0.0, 0.01, -0.01, 7]

        assert passes(ChunkQuantization(4), own, own, tolerance=0)

    @pytest.mark.parametrize("sign", [-1, 1])
    def test_fails_the_wrong_sign_of_a_small_value(self, sign: int) -> None:
        own = sign * np.array([0.01, 0.01])

        assert not passes(ChunkQuantization(1), own, own * [1, -1], tolerance=0.009)
        assert passes(ChunkQuantization(1), own, own * [1, -1], tolerance=0.011)


class TestIndices:
    def test_top_k_may_swap_only_coordinates_whose_intervals_overlap(self) -> None:
        own = np.array([0.5, -0.25, 0.0])
        second_largest = Payload(own[1:2], b"", np.array([1]))

        assert could_produce(TopK(1), own, 0.126, second_largest, draws)
        assert not could_produce(TopK(1), own, 0.124, second_largest, draws)

    def test_top_k_may_keep_any_of_equal_magnitudes(self) -> None:
        intervals = np.array([[2.0, -2.0], [2.0, -2.0]])

        assert TopK(1).kept_intervals(intervals, np.array([1]), draws()) is not None

    def test_chunked_top_k_compares_each_value_with_its_own_chunk(self) -> None:
        own = np.array([9.0, 8, 7, 6, 1, 2])
        top_k = TopK(2, chunk=4)

        assert passes(top_k, own, own, 1e-4)
        assert not passes(top_k, own, [9.0, 8, 7, 6, 1, 0], 1e-4)

    def test_fails_true_values_at_random_coordinates_of_the_attackers_choice(self) -> None:
        own = np.arange(1.0, 61)
        sent = RandomSparsification(20).compress(own, draws(1))

        assert not could_produce(RandomSparsification(20), own, 1e-4, sent, draws)


def test_fails_everything_unless_both_stages_declare_the_check() -> None:
    # A subclass does not inherit the promise.
    sparsifier = type("Custom", (TopK,), {})(2)
    quantizer = type("Custom", (TernGrad,), {})()
    own = np.arange(4.0)

    for stages in ([sparsifier], [quantizer], [sparsifier, TernGrad()], [TopK(2), quantizer]):
        assert not passes(chain_compressors(stages), own, own, tolerance=1)
