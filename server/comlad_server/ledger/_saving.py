"""Compare a method's bytes with those of uncompressed float32."""

import math

_FLOAT32_BYTES = 4


def float32_round_bytes(parameters: float) -> float:
    """The payload of one device in an uncompressed round: the model down, and an update up."""
    return 2 * _FLOAT32_BYTES * parameters


def two_way_saving(float32_bytes: float, real_bytes: float) -> float:
    """Return how many times more bytes float32 takes than a run; NaN if the run has no bytes.

    Both counts must cover both directions, and the same devices and rounds.
    """
    return float32_bytes / real_bytes if real_bytes else math.nan
