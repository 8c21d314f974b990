"""Experiments give the models that they gave in earlier versions."""

import hashlib
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from simulated_rounds import simulate

from comlad.config import read_toml
from comlad.experiment import prepare, read_experiment
from comlad.runs import model_sha256

RECORDED = read_toml(Path(__file__).parents[2] / "recorded" / "models.toml")
ARITHMETIC = RECORDED.pop("arithmetic")


def arithmetic() -> str:
    """The digest of operations whose last bits depend on processor and libraries."""
    matrix = np.random.default_rng(0).normal(0, 1, (60, 70))
    results = matrix @ matrix.T, matrix.T @ matrix[:, 0], np.exp(matrix), np.log1p(matrix**2)
    return hashlib.sha256(b"".join(result.tobytes() for result in results)).hexdigest()


@pytest.mark.sampled
@pytest.mark.parametrize("name", RECORDED)
def test_gives_the_recorded_model(name: str) -> None:
    tables: dict[str, Any] = dict(RECORDED[name])
    sha256 = tables.pop("model_sha256")
    norm = tables.pop("model_norm")

    *_, (state, _) = simulate(prepare(read_experiment(tables)))

    assert np.linalg.norm(state.model) == pytest.approx(norm, rel=1e-9)
    if arithmetic() == ARITHMETIC:  # otherwise only the last bits may differ
        assert model_sha256(state.model) == sha256
