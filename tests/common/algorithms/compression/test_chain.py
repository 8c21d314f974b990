from typing import Any

import numpy as np
import pytest
from support.expected_errors import raises
from support.samples import dense, draws, fresh_rng, kept_indices

from comlad.algorithms.compression import (
    COMPRESSORS,
    Identity,
    Qsgd,
    RandomSparsification,
    ScaledSign,
    StochasticQuantization,
    TernGrad,
    TopK,
    chain_compressors,
    chain_stages,
    mask_scope,
)
from comlad.algorithms.compression._chain import Chain
from comlad.errors import MessageError

COMMON = RandomSparsification(3, index="common", dtype="float64")


def chain_of(*tables: dict[str, Any]) -> None:
    chain_compressors([COMPRESSORS.read(table) for table in tables])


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


def test_stages_draw_one_after_the_other() -> None:
    vector = fresh_rng().normal(size=20)
    source = draws(4)

    payload = Chain(RandomSparsification(5), Qsgd(3)).compress(vector, draws(4))

    kept = RandomSparsification(5).compress(vector, source)
    expected = Qsgd(3).compress(kept.values.astype(np.float64), source)
    assert kept_indices(payload) == kept_indices(kept)
    assert payload.values.tobytes() == expected.values.tobytes()


def test_uses_the_mask_of_stage_1() -> None:
    chain = Chain(COMMON, TernGrad())
    key = bytes(16)

    payload = chain.compress(np.arange(8.0), draws(mask_key=key))

    assert mask_scope(chain) == "round"
    assert kept_indices(payload) == chain.mask(8, key).tolist() == COMMON.mask(8, key).tolist()
    assert mask_scope(Chain(RandomSparsification(3, "seeded"), TernGrad())) == "device"
    assert mask_scope(Chain(RandomSparsification(3), TernGrad())) == "none"
    assert mask_scope(Chain(TopK(3), TernGrad())) == "none"


@pytest.mark.parametrize(
    ("chain", "preserves"),
    [
        (Chain(COMMON, COMPRESSORS.read({"kind": "identity"})), "linearity"),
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
    @pytest.mark.parametrize("kind", ["top-k", "random-sparsification"])
    def test_two_byte_values_in_stage_1(self, kind: str, dtype: str) -> None:
        with raises("conflict", "compressor.dtype"):
            chain_of({"kind": kind, "keep": 5, "dtype": dtype}, {"kind": "terngrad"})

    @pytest.mark.parametrize("count", [0, 3])
    def test_a_wrong_number_of_stages(self, count: int) -> None:
        with raises("invalid-value", "compressor"):
            chain_of(*[{"kind": "terngrad"}] * count)

    def test_keeping_more_coordinates_than_there_are(self) -> None:
        with raises("invalid-value", "keep") as caught:
            Chain(TopK(7), Qsgd(1)).check(6)

        assert "stage 1" in str(caught.value)

    def test_payloads_with_a_different_range(self) -> None:
        chain = Chain(TopK(2), StochasticQuantization((-1.0, 1.0)))
        other = Chain(TopK(2), StochasticQuantization()).compress(np.arange(6.0), draws())

        with raises("invalid-value", "values", MessageError):
            chain.read(other.value_bytes, other.index_bytes, 6, None)


def test_one_compressor_is_not_wrapped() -> None:
    assert chain_compressors([Qsgd(4)]) == Qsgd(4)
    assert chain_stages(Qsgd(4)) == (Qsgd(4),)
    assert chain_stages(chain_compressors([TopK(3), Qsgd(4)])) == (TopK(3), Qsgd(4))
