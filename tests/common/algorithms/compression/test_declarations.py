"""A compressor's declared capabilities: their consistency, and the model's tensors."""

from dataclasses import dataclass
from typing import Any
from unittest.mock import Mock

import pytest
from support.expected_errors import raises

from comlad.algorithms.compression import (
    Compressor,
    CompressorCapabilities,
    LayerwiseCompressor,
    RandomSparsification,
    RoundRobin,
    TernGrad,
    TopK,
    bind_tensors,
    chain_compressors,
    chain_stages,
    check_declarations,
    round_mask_key,
    stages_with_integer_keep,
)
from comlad.arrays.named_tensors import NamedTensors
from comlad.errors import ConfigError

TENSORS = NamedTensors.of({"weight": (3, 3), "bias": (1,)})
CHECKS = {"checks_intervals": True}


def custom(base: type, declared: dict[str, bool], **members: Any) -> Any:
    """An instance of a subclass with these capabilities and members."""
    members["capabilities"] = CompressorCapabilities(**declared)
    subclass = type("Custom", (base,), members)
    return subclass(2) if hasattr(base, "kept_count") else subclass()


def cyclic(mask_key: Any, *, derivable_keys: bool = True) -> Any:
    return custom(RoundRobin, {"derivable_keys": derivable_keys}, mask_key=staticmethod(mask_key))


def key_of(round: int) -> bytes:
    return round_mask_key(bytes(12), round)


def test_accepts_consistent_declarations() -> None:
    compressors = [
        RoundRobin(2),
        custom(object, {}),
        chain_compressors([RandomSparsification(2, "seeded"), TernGrad()]),
        cyclic(lambda _, round: key_of(round)),
        cyclic(lambda _, round: round.to_bytes(16), derivable_keys=False),
        custom(TernGrad, {}),  # inherits could_produce without the promise
        custom(TernGrad, CHECKS),
        custom(TopK, CHECKS),
    ]

    for compressor in compressors:
        check_declarations(compressor, seed=1)


MISMATCHES: dict[str, Compressor] = {
    'use "none", "device" or "round"': custom(TopK, {}, mask_scope="run"),
    "defines mask, which": custom(object, {}, mask=print),
    "needs a shared mask": custom(RoundRobin, {}, mask_scope="device"),
    "defines mask_key, which": custom(RandomSparsification, {}, mask_key=print),
    "derivable_keys=True without": custom(TopK, {"derivable_keys": True}),
    "defines could_produce, which": custom(TernGrad, {}, could_produce=print),
    "defines kept_intervals, which": custom(TopK, {}, kept_intervals=print),
    "lacks could_produce": custom(object, CHECKS),
    "lacks kept_intervals": custom(TopK, CHECKS, kept_intervals=None),
    "but not sends_floats": custom(TopK, CHECKS | {"sends_floats": False}),
    "only stage 1": chain_compressors([TopK(2), custom(TernGrad, {}, mask_scope="round")]),
    "Custom declares checks_intervals": chain_compressors([TopK(2), custom(object, CHECKS)]),
}


@pytest.mark.parametrize("problem", MISMATCHES)
def test_refuses_a_contradiction(problem: str) -> None:
    with raises("mismatch") as caught:
        check_declarations(MISMATCHES[problem], seed=1)

    caught.match(problem)


@pytest.mark.parametrize("key", [bytes(15), bytes(17), "sixteen letters."])
def test_refuses_a_mask_key_that_is_not_16_bytes(key: object) -> None:
    with pytest.raises(ConfigError, match="return 16 bytes"):
        check_declarations(cyclic(lambda *_: key, derivable_keys=False), seed=1)


def test_refuses_mask_keys_that_devices_would_derive_differently() -> None:
    wrong_from_round = {
        0: lambda _, round: key_of(max(round, 1)),
        1: lambda _, round: round_mask_key(bytes([round % 2]) * 12, round),
        0x01020304: lambda _, round: key_of(round % 2**24),
    }

    for round, mask_key in wrong_from_round.items():
        with pytest.raises(ConfigError, match=f"different key than mask_key in round {round};"):
            check_declarations(cyclic(mask_key), seed=1)


def test_refuses_capabilities_on_the_instance() -> None:
    compressor = type("Custom", (), {})()
    compressor.capabilities = CompressorCapabilities()

    with pytest.raises(ConfigError, match="on the instance"):
        check_declarations(compressor, seed=1)


def test_refuses_capabilities_that_cannot_work_together() -> None:
    not_a_bool: Any = 1

    with raises("missing"):
        CompressorCapabilities(tolerates_rounding=True)
    with raises("conflict"):
        CompressorCapabilities(uses_tensors=True, separable=True)
    with raises("wrong-type"):
        CompressorCapabilities(separable=not_a_bool)


@dataclass(frozen=True)
class LayerwiseTopK(LayerwiseCompressor, TopK):
    pass


@dataclass(frozen=True)
class LayerwiseTernGrad(LayerwiseCompressor, TernGrad):
    pass


class TestTensors:
    def test_are_given_to_a_copy_of_stage_1(self) -> None:
        unbound = LayerwiseTopK(0.5)

        chain = bind_tensors(chain_compressors([unbound, TernGrad()]), lambda: TENSORS)

        first, second = chain_stages(chain)
        assert isinstance(first, LayerwiseTopK)
        assert first.tensors is TENSORS
        assert (first, second) == (unbound, TernGrad())
        with raises("conflict"):
            _ = unbound.tensors

    def test_are_loaded_only_for_a_compressor_that_uses_them(self) -> None:
        chain = chain_compressors([TopK(2), TernGrad()])

        assert bind_tensors(chain, Mock(side_effect=AssertionError)) is chain

    def test_are_not_available_to_stage_2(self) -> None:
        chain = chain_compressors([TopK(2), LayerwiseTernGrad()])

        with raises("conflict", "compressor"):
            bind_tensors(chain, lambda: TENSORS)

    def test_a_fraction_per_tensor_is_not_converted_to_a_total(self) -> None:
        assert stages_with_integer_keep(LayerwiseTopK(0.5), 10) == [LayerwiseTopK(0.5)]
