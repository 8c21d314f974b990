"""Compare traffic with uncompressed float32, for the tables of studies and for the dashboard."""

import math

_FLOAT32_BYTES = 4


def float32_round_bytes(parameters: float) -> float:
    """The payload of one device in an uncompressed round: the model down, and an update up."""
    return 2 * _FLOAT32_BYTES * parameters


def two_way_saving(float32_bytes: float, payload_bytes: float, setup_bytes: float = 0.0) -> float:
    """Return how many times more bytes float32 takes than a run's payload; NaN without a payload.

    Args:
        float32_bytes: The uncompressed payload of both directions.
        payload_bytes: The real payload of both directions, for the same devices and rounds.
        setup_bytes: The traffic outside of rounds, which an uncompressed run needs as well.
    """
    if not payload_bytes:
        return math.nan
    return (float32_bytes + setup_bytes) / (payload_bytes + setup_bytes)
