"""Read facts from summary.json, and compute the digest that identifies its model."""

import hashlib
from collections.abc import Mapping
from typing import Any

import numpy as np
from numpy.typing import ArrayLike, NDArray

from comlad.errors import RoundError
from comlad.steps import blocks


def model_sha256(model: NDArray[np.float64], buffers: ArrayLike = ()) -> str:
    """The SHA-256 of a model and then its buffers as little-endian float64, to compare runs."""
    digest = hashlib.sha256()
    for block in blocks(len(model)):
        digest.update(model[block].astype("<f8", copy=False).data)
    digest.update(np.asarray(buffers, "<f8").tobytes())
    return digest.hexdigest()


def made_no_step(summary: Mapping[str, Any]) -> bool:
    """Return True if a run reached its last round but skipped every round."""
    skipped = summary.get("skipped", {}).get("rounds")
    return "stopped" not in summary and skipped == summary["rounds"]


def check_steps(summary: Mapping[str, Any]) -> None:
    """Raise RoundError if a run made no step. Studies treat such a run as an ordinary result."""
    if made_no_step(summary):
        message = "every round was skipped, so the model is untrained"
        raise RoundError(f"{message}: {summary['skipped']['last']}", code="too-few-replies")
