from functools import partial
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from support.expected_errors import raises
from support.samples import dense, draws, fresh_rng, kept_indices

from comlad.algorithms.compression import (
    COMPRESSORS,
    ChunkQuantization,
    CompressorCapabilities,
    Draws,
    Identity,
    Natural,
    Qsgd,
    RandomSparsification,
    RoundRobin,
    ScaledSign,
    StochasticQuantization,
    TernGrad,
    TopK,
    chain_compressors,
    chain_stages,
    expected_size,
    keep_for_bits,
    mask_scope,
    stages_with_integer_keep,
    with_default_dtype,
)
from comlad.algorithms.compression._chain import Chain
from comlad.errors import ConfigError, MessageError

pytestmark = pytest.mark.central

COMMON = RandomSparsification(3, index="common", dtype="float64")


def chain_of(*tables: dict[str, Any]) -> None:
    chain_compressors([COMPRESSORS.read(table) for table in tables])


def custom_sparsifier(**changes: Any) -> Any:
    """A sparsifier without a base class, bounds or capabilities, which works like `TopK(2)`."""
    names = ["check", "compress", "read", "max_bytes"]
    names += ["kept_count", "read_indices", "index_bits", "max_index_bytes"]
    members = {name: getattr(TopK(2), name) for name in names}
    return type("Custom", (), members | changes)()


def test_compresses_the_kept_values() -> None:
    vector = np.array([1.0, -6.0, 0.5, 3.0, -3.0])

    payload = Chain(TopK(3), ScaledSign()).compress(vector, draws())

    assert kept_indices(payload) == [1, 3, 4]
    assert dense(payload, 5).tolist() == [0, -4, 0, 4, -4]


@pytest.mark.parametrize("values", ["float32", "float64"])
def test_rounds_the_kept_values_to_the_type_of_stage_1(values: Any) -> None:
    vector = np.array([0.1, -0.1, 0.01])

    payload = Chain(TopK(2, dtype=values), ScaledSign()).compress(vector, draws())

    rounded = float(np.dtype(values).type(0.1))  # as a float: a float32 is equal to 0.1 itself
    assert payload.values.tolist() == [rounded, -rounded]


def test_stage_2_computes_in_float64() -> None:
    vector: Any = fresh_rng().standard_normal(20, np.float32)

    payload = Chain(TopK(20), Qsgd(3)).compress(vector, draws())

    assert payload.value_bytes == Qsgd(3).compress(vector.astype(np.float64), draws()).value_bytes


@pytest.mark.parametrize("is_cyclic", [False, True])
def test_stages_draw_one_after_the_other(is_cyclic: bool) -> None:
    class DrawingRoundRobin(RoundRobin):
        def draw_indices(self, dimension: int, draws: Draws) -> Any:
            draws.rng.random(3)
            return self.mask(dimension, draws.mask_key)

    first = DrawingRoundRobin(15) if is_cyclic else RandomSparsification(15)
    vector = fresh_rng().normal(size=20)
    source = draws(4, bytes(16))

    payload = Chain(first, Qsgd(3)).compress(vector, draws(4, bytes(16)))

    kept = first.compress(vector, source)
    expected = Qsgd(3).compress(kept.values.astype(np.float64), source)
    assert kept_indices(payload) == kept_indices(kept)
    assert payload.values.tobytes() == expected.values.tobytes()


@pytest.mark.parametrize("has_batches", [False, True])
def test_stage_1_may_be_any_sparsifier(has_batches: bool) -> None:
    first = custom_sparsifier(
        capabilities=CompressorCapabilities(compresses_batches=has_batches),
        compress_batch=staticmethod(lambda vectors, draws: TopK(2).compress_batch(vectors, draws)),
    )
    chain = Chain(first, ScaledSign())

    payload = chain.compress(np.array([1.0, -6.0, 4.0]), draws())

    arrived = chain.read(payload.value_bytes, payload.index_bytes, 3, None)
    assert dense(arrived, 3).tolist() == [0, -5, 5]


def test_uses_the_mask_of_stage_1() -> None:
    chain = Chain(COMMON, TernGrad())
    key = bytes(16)

    payload = chain.compress(np.arange(8.0), draws(mask_key=key))

    assert mask_scope(chain) == "round"
    assert Chain(RandomSparsification(4, "common", parts=2), TernGrad()).parts == 2
    assert kept_indices(payload) == chain.mask(8, key).tolist() == COMMON.mask(8, key).tolist()
    assert mask_scope(Chain(RandomSparsification(3, "seeded"), TernGrad())) == "device"
    assert mask_scope(Chain(RandomSparsification(3), TernGrad())) == "none"
    assert mask_scope(Chain(TopK(3), TernGrad())) == "none"


@pytest.mark.parametrize(
    ("chain", "preserves"),
    [
        (Chain(COMMON, Identity("float64")), "linearity"),
        (Chain(COMMON, ScaledSign()), "equality"),
        (Chain(COMMON, Identity("bfloat16")), "nothing"),
        (Chain(TopK(3), ScaledSign()), "equality"),
        (Chain(COMMON, Qsgd(3)), "nothing"),
        (Chain(RandomSparsification(3), ScaledSign()), "nothing"),
    ],
)
def test_preserves_what_both_stages_preserve(chain: Chain, preserves: str) -> None:
    assert chain.preserves == preserves


class TestTheory:
    def test_multiplies_one_plus_delta(self) -> None:
        chain = Chain(RandomSparsification(25), Qsgd(1))

        assert chain.delta(100) == pytest.approx(4 * 5 - 1)  # δ = 3, and √25 − 1
        assert chain.alpha(100) is None

    @pytest.mark.long
    def test_attains_delta_where_both_stages_do(self) -> None:
        chain = Chain(RandomSparsification(4, dtype="float64"), Qsgd(1))
        source = draws()
        vector = np.array([1.0, -1, 1, -1, 1, 1, -1, -1, 1, -1, 1, -1])

        errors = [
            ((dense(chain.compress(vector, source), 12) - vector) ** 2).sum() for _ in range(4000)
        ]

        expected = (3 * 2 - 1) * 12
        assert chain.delta(12) == pytest.approx(5)
        assert abs(np.mean(errors) - expected) <= 4.5 * np.std(errors) / np.sqrt(4000)

    @pytest.mark.long
    @pytest.mark.parametrize(
        ("second", "alpha"),
        [
            (ScaledSign(), 0.5 / 6),
            (COMPRESSORS.read({"kind": "natural"}), 7 / 16),
            (Identity("bfloat16"), 0.5 * (1 - 2**-16)),
        ],
    )
    @pytest.mark.parametrize(
        "first",
        [TopK(6, dtype="float64"), RandomSparsification(6, dtype="float64", scaled=False)],
        ids=["top-k", "unscaled"],
    )
    def test_multiplies_alpha_after_an_unscaled_sparsifier(
        self, first: TopK | RandomSparsification, second: Any, alpha: float
    ) -> None:
        chain = Chain(first, second)
        rng = fresh_rng()
        source = draws()

        assert chain.alpha(12) == pytest.approx(alpha)
        for _ in range(20):
            vector = rng.standard_cauchy(12)
            errors = [
                ((dense(chain.compress(vector, source), 12) - vector) ** 2).sum()
                for _ in range(200)
            ]
            allowed = (1 - alpha) * (vector**2).sum()
            assert np.mean(errors) <= allowed + 4.5 * np.std(errors) / np.sqrt(200)

    def test_has_no_bound_without_a_known_one(self) -> None:
        chain = Chain(RandomSparsification(6), ScaledSign())

        assert chain.delta(12) is None
        assert chain.alpha(12) is None

    def test_multiplies_alpha_for_the_kept_values(self) -> None:
        assert Chain(TopK(6), ScaledSign()).alpha(12) == pytest.approx(0.5 / 6)
        assert Chain(TopK(6), Natural()).delta(12) is None
        assert Chain(TopK(6), Qsgd(1)).alpha(12) is None  # δ = √6 − 1 is above 1

    def test_is_contractive_if_it_is_unbiased_with_a_small_delta(self) -> None:
        assert Chain(RandomSparsification(10), Natural()).alpha(12) == pytest.approx(
            2 - 1.2 * 1.125
        )

    def test_knows_only_the_size_of_a_custom_stage(self) -> None:
        quantizer: Any = SimpleNamespace(max_bytes=lambda count: 3 * count)
        chains = [
            Chain(COMMON, quantizer),
            Chain(TopK(3), quantizer),
            Chain(custom_sparsifier(), Natural()),
        ]

        assert [(chain.delta(12), chain.alpha(12)) for chain in chains] == [(None, None)] * 3
        assert chains[0].payload_bits(12) == 8 * 3 * 3

    def test_has_no_alpha_if_stage_1_has_none(self) -> None:
        first = type("Custom", (TopK,), {"alpha": lambda *_: None})(6)

        assert Chain(first, Natural()).alpha(12) is None

    def test_adds_the_bits_of_indices_and_values(self) -> None:
        indices = RandomSparsification(30).index_bits(100)

        # QSGD sends a norm of 64 bits, and 3 bits for the sign and level of each value.
        assert Chain(RandomSparsification(30), Qsgd(3)).payload_bits(100) == pytest.approx(
            indices + 64 + 30 * 3
        )
        assert Chain(COMMON, Qsgd(3)).payload_bits(100) == 64 + 3 * 3


class TestRejects:
    @pytest.mark.parametrize("first", ["terngrad", "identity"])
    def test_a_quantizer_as_stage_1(self, first: str) -> None:
        with raises("conflict", "compressor.kind"):
            chain_of({"kind": first}, {"kind": "terngrad"})

    @pytest.mark.parametrize("index", ["auto", "common"])
    def test_two_sparsifiers(self, index: str) -> None:
        second = {"kind": "random-sparsification", "keep": 3, "index": index}

        with raises("conflict", "compressor.kind"):
            chain_of({"kind": "top-k", "keep": 5}, second)

    @pytest.mark.parametrize("dtype", ["float16", "bfloat16"])
    def test_two_byte_values_in_stage_1(self, dtype: str) -> None:
        with raises("conflict", "compressor.dtype"):
            chain_of({"kind": "top-k", "keep": 5, "dtype": dtype}, {"kind": "terngrad"})

    @pytest.mark.parametrize("count", [0, 3])
    def test_a_wrong_number_of_stages(self, count: int) -> None:
        with raises("invalid-value", "compressor"):
            chain_of(*[{"kind": "terngrad"}] * count)

    def test_keeping_more_coordinates_than_there_are(self) -> None:
        with raises("invalid-value", "keep") as caught:
            Chain(TopK(7), Qsgd(1)).check(6)

        assert "stage 1" in str(caught.value)

    def test_a_stage_2_that_cannot_compress_the_kept_values(self) -> None:
        chain = Chain(TopK(3), TopK(4))

        with raises("invalid-value", "keep") as caught:
            chain.check(6)

        assert "stage 2" in str(caught.value)

    def test_a_dense_payload_from_stage_1_or_a_sparse_one_from_stage_2(self) -> None:
        dense_first = custom_sparsifier(compress=Identity().compress)

        for chain in (Chain(dense_first, TernGrad()), Chain(TopK(3), TopK(2))):
            with raises("conflict", "compressor"):
                chain.compress(np.ones(6), draws())

    def test_payloads_with_a_different_range(self) -> None:
        chain = Chain(TopK(2), StochasticQuantization((-1.0, 1.0)))
        other = Chain(TopK(2), StochasticQuantization()).compress(np.arange(6.0), draws())

        with raises("invalid-value", "values", MessageError):
            chain.read(other.value_bytes, other.index_bytes, 6, None)


def test_one_compressor_is_not_wrapped() -> None:
    assert chain_compressors([Qsgd(4)]) == Qsgd(4)
    assert chain_stages(Qsgd(4)) == (Qsgd(4),)
    assert chain_stages(chain_compressors([TopK(3), Qsgd(4)])) == (TopK(3), Qsgd(4))


def test_only_the_last_stage_gets_the_default_float_type() -> None:
    chain = Chain(TopK(3, "float64"), Identity())

    assert with_default_dtype(Identity(), "float32") == Identity("float32")
    assert with_default_dtype(chain, "float32") == Chain(chain.first, Identity("float32"))
    for unchanged in (Identity("float64"), Natural("float64"), Qsgd(1)):
        assert with_default_dtype(unchanged, "float32") == unchanged


def test_devices_receive_keep_as_an_integer() -> None:
    first, second = stages_with_integer_keep(Chain(TopK(1.0), Qsgd(1)), 12)

    assert (first, second) == (TopK(12), Qsgd(1))
    assert stages_with_integer_keep(Qsgd(1), 12) == [Qsgd(1)]


def test_the_expected_size_of_custom_indices_is_their_bound() -> None:
    custom = custom_sparsifier(max_index_bytes=lambda *_: 40, max_bytes=lambda *_: 48)

    assert expected_size(custom, 1000) == (8, 40)


class TestKeepForBits:
    @pytest.mark.parametrize("first", [RoundRobin, partial(TopK, chunk=4096)], ids=["mask", "rice"])
    @pytest.mark.parametrize("later_stages", [[], [ChunkQuantization(2)]], ids=repr)
    def test_meets_the_budget(self, first: Any, later_stages: list[Any]) -> None:
        vector = fresh_rng().standard_normal(40_000, np.float32)

        for bits in (0.156, 1.0):
            keep = keep_for_bits(bits, chain_compressors([first(1), *later_stages]))

            compressor = chain_compressors([first(keep), *later_stages])
            payload = compressor.compress(vector, draws(mask_key=bytes(16)))
            sent = 8 * (len(payload.value_bytes) + len(payload.index_bytes))
            assert sent / len(vector) == pytest.approx(bits, rel=0.01)

    def test_is_the_largest_positive_fraction_that_fits(self) -> None:
        assert keep_for_bits(8, RoundRobin(1, "float32")) == 0.25
        assert keep_for_bits(8, RoundRobin(1, "float64")) == 0.125
        assert keep_for_bits(40, TopK(1)) == 1
        assert keep_for_bits(1e-9, TopK(1)) == 1e-7

    @pytest.mark.parametrize("bits", [0, np.inf, np.nan])
    def test_refuses_an_invalid_budget(self, bits: float) -> None:
        with raises("invalid-value", "bits"):
            keep_for_bits(bits, TopK(1))

    def test_refuses_a_compressor_whose_size_it_cannot_change(self) -> None:
        with raises("invalid-value", "kind"):
            keep_for_bits(1, Identity())
        with pytest.raises(ConfigError):
            keep_for_bits(1, custom_sparsifier())
