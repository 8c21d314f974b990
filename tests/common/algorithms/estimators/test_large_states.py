"""A large state maps a file, and no estimator brings it into memory."""

import sys
import zlib
from pathlib import Path

import numpy as np
import psutil
import pytest

from comlad.algorithms.estimators import (
    ESTIMATORS,
    LAST_MODEL,
    CompressionBounds,
    Estimator,
    LocalGradient,
    StateVectors,
    fingerprint,
)

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="reads the process's mappings")

VECTOR = np.ones(2**22, np.float32)


def run_round(estimator: Estimator, state: StateVectors) -> StateVectors:
    local = LocalGradient(VECTOR, VECTOR, at_last_model=VECTOR if state else None)
    residual, state = estimator.residual(*estimator.update(local, state))
    return estimator.commit(residual, VECTOR, state)


@pytest.mark.parametrize("kind", ESTIMATORS.builtin)
def test_reads_its_state_without_keeping_the_pages(kind: str, tmp_path: Path) -> None:
    estimator = ESTIMATORS.read({"kind": kind}).resolved(CompressionBounds("identity"))
    path = tmp_path / "vector.npy"
    np.save(path, VECTOR)
    names = run_round(estimator, {}).keys() - {LAST_MODEL}
    state = {name: np.asarray(np.load(path, mmap_mode="r")) for name in names}

    fingerprint(state, estimator.replicated)
    run_round(estimator, state)

    mappings = [entry for entry in psutil.Process().memory_maps() if entry.path == str(path)]
    assert sum(mapping.rss for mapping in mappings) < VECTOR.nbytes / 2


@pytest.mark.parametrize("vector", [VECTOR, np.array(1.5)], ids=["long", "scalar"])
def test_the_fingerprint_is_the_checksum_of_all_bytes(vector: np.ndarray) -> None:
    assert fingerprint({"a": vector}, ["a"]) == zlib.crc32(vector.tobytes())
