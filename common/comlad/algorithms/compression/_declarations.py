"""Refuse a compressor whose methods and declared capabilities contradict each other.

Such a compressor would otherwise run, but some of its code would silently never be called.
"""

from typing import cast, get_args

from comlad.algorithms.compression._chain import chain_stages
from comlad.algorithms.compression._interface import (
    MASK_KEY_BYTES,
    RUN_KEY_BYTES,
    Compressor,
    CompressorCapabilities,
    HasMaskKeys,
    MaskScope,
    Sparsifier,
    mask_scope,
    round_mask_key,
)
from comlad.algorithms.compression._intervals import ChecksIndices, ChecksValues
from comlad.errors import ConfigError, brief

# The rounds whose mask keys are tried. Together, they use all four bytes of a round number.
_TRIED_ROUNDS = (0, 1, 2, 0x01020304)


def check_declarations(compressor: Compressor, seed: int) -> None:
    """Raise ConfigError if a stage declares too little or too much for its methods."""
    first, *later_stages = chain_stages(compressor)
    for stage in (first, *later_stages):
        CompressorCapabilities.check(stage)
        _check_mask(stage)
        _check_intervals(stage)

    for stage in later_stages:
        if mask_scope(stage) != "none":
            raise _mismatch(stage, "uses a mask, which only stage 1 receives; use it on its own")
    if CompressorCapabilities.of(first).cyclic_mask:
        _check_mask_keys(first, seed)


def _check_mask(stage: Compressor) -> None:
    capabilities = CompressorCapabilities.of(stage)
    scope = mask_scope(stage)
    if scope not in get_args(MaskScope):
        raise _mismatch(stage, f'has mask_scope = {brief(scope)}; use "none", "device" or "round"')
    if callable(getattr(stage, "mask", None)) and not hasattr(stage, "mask_scope"):
        fix = 'set mask_scope = "round" or "device" in the class'
        raise _mismatch(stage, f"defines mask, which would never be called; {fix}")

    if capabilities.cyclic_mask and scope != "round":
        fix = 'set mask_scope = "round" in the class'
        raise _mismatch(stage, f"declares cyclic_mask=True, which needs a shared mask; {fix}")
    if hasattr(stage, "mask_key") and not capabilities.cyclic_mask:
        raise _never_called(stage, "mask_key", "cyclic_mask")
    if capabilities.derivable_keys and not capabilities.cyclic_mask:
        raise _mismatch(stage, "declares derivable_keys=True without cyclic_mask=True; remove it")


def _check_mask_keys(stage: Compressor, seed: int) -> None:
    keys = {round: cast("HasMaskKeys", stage).mask_key(seed, round) for round in _TRIED_ROUNDS}
    is_derivable = CompressorCapabilities.of(stage).derivable_keys
    for round, key in keys.items():
        if not isinstance(key, bytes) or len(key) != MASK_KEY_BYTES:
            raise _mismatch(
                stage, f"returns {brief(key)} from mask_key; return {MASK_KEY_BYTES} bytes"
            )
        if is_derivable and key != round_mask_key(keys[0][:RUN_KEY_BYTES], round):
            problem = f"devices would derive a different key than mask_key in round {round}"
            raise _mismatch(stage, f"declares derivable_keys=True, but {problem}; remove it")


def _check_intervals(stage: Compressor) -> None:
    capabilities = CompressorCapabilities.of(stage)
    is_sparsifier = isinstance(stage, Sparsifier)
    method = "kept_intervals" if is_sparsifier else "could_produce"
    if not capabilities.checks_intervals:
        if method in vars(type(stage)):  # a subclass may inherit the method without the promise
            raise _never_called(stage, method, "checks_intervals")
        return

    declares = "declares checks_intervals=True"
    if not isinstance(stage, ChecksIndices if is_sparsifier else ChecksValues):
        raise _mismatch(stage, f"{declares}, but lacks {method}; define it")
    if is_sparsifier and not capabilities.sends_floats:
        raise _mismatch(stage, f"{declares}, but not sends_floats=True; declare both or none")


def _never_called(stage: Compressor, method: str, capability: str) -> ConfigError:
    fix = f"declare `capabilities = CompressorCapabilities({capability}=True)`, or remove {method}"
    return _mismatch(stage, f"defines {method}, which would never be called; {fix}")


def _mismatch(stage: Compressor, problem: str) -> ConfigError:
    return ConfigError(f"{type(stage).__name__} {problem}", code="mismatch")
