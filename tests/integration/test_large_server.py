"""A networked server reuses the memory of a large model, with the result of an in-process run."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.loopback import run_on_loopback
from support.samples import small
from support.simulated_rounds import simulate

from comlad.arrays import memory


def test_steps_without_copies_and_matches_a_simulation(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tables: dict[str, Any] = {
        "problem": {"kind": "quadratic", "dimension": 2000},
        "compressor": [{"kind": "round-robin", "keep": 0.1}, {"kind": "chunk-quantization"}],
        "estimator": {"kind": "plain", "biased": True},
        "aggregator": {"kind": "trimmed-mean", "before": [{"kind": "nnm"}]},
        "downlink": {"bits": 2},
    }
    *_, (last_state, _) = simulate(small("rounds=4", **tables))
    expected = last_state.model
    takeovers = []

    def take_over(holder: list[Any]) -> bool:
        takeovers.append(memory.take_over(holder))
        return takeovers[-1]

    monkeypatch.setattr("comlad.arrays.memory.MAX_KEPT_BYTES", 8000)
    monkeypatch.setattr("comlad.arrays.patches.take_over", take_over)
    monkeypatch.setattr("comlad_server.setup.PreparedRun.evaluates_on_server", False)

    run_on_loopback(small("rounds=4", **tables), tmp_path)

    assert np.array_equal(np.load(tmp_path / "model.npy"), expected)
    # The exact model and the devices' copy start as one vector, so the first step must copy it.
    assert takeovers == [False] + [True] * 7
