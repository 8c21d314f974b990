"""The validation loss of the simulated experiments that use validated weights."""

from typing import Any


def distance_from_one(model: dict[str, Any]) -> float:
    return float(((model["weight"] - 1) ** 2).sum())
