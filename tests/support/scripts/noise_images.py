"""Images of 28×28 random pixels: among so many inputs of ReLUs and max-pools, some nearly tie."""

from typing import Any

import numpy as np

__all__ = ["load"]


def load() -> tuple[Any, Any]:
    return np.random.default_rng(0).integers(256, size=(500, 28, 28), dtype=np.uint8), np.arange(
        500
    ) % 10
