"""A networked server reuses the memory of a large model, with the result of an in-process run."""

from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
import pytest
from support.loopback import run_on_loopback
from support.samples import small
from support.simulated_rounds import simulate

from comlad.algorithms.compression import ChunkQuantization
from comlad.arrays import memory
from comlad_cli.engines.inprocess.simulation import Simulation
from comlad_server.training.round import RoundOutcome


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
    monkeypatch.setattr("comlad_server.setup.prepared.PreparedRun.evaluates_on_server", False)

    run_on_loopback(small("rounds=4", **tables), tmp_path)

    assert np.array_equal(np.load(tmp_path / "model.npy"), expected)
    # The exact model and the devices' copy start as one vector, so the first step must copy it.
    assert takeovers == [False] + [True] * 7


def test_decodes_each_reply_once_even_in_a_measured_round(monkeypatch: pytest.MonkeyPatch) -> None:
    dimension = 2**19
    tables: dict[str, Any] = {
        "problem": {"kind": "quadratic", "dimension": dimension},
        "compressor": {"kind": "chunk-quantization", "bits": 4},
        "estimator": {"kind": "plain", "biased": True},
        "aggregator": {"kind": "trimmed-mean"},
    }

    def measured_round() -> RoundOutcome:
        return Simulation(small("rounds=1", **tables)).run_round().outcome

    with patch("comlad_server.training.stages.aggregator_variants._MIN_LONG_WIDTH", 2 * dimension):
        dense = measured_round()
    monkeypatch.setattr("comlad.arrays.memory.MAX_KEPT_BYTES", 8000)
    decode = ChunkQuantization._decode
    with patch.object(ChunkQuantization, "_decode", autospec=True, side_effect=decode) as spy:
        encoded = measured_round()

    decoded_values = sum(call.args[2] for call in spy.call_args_list)
    # The influences and the directions each read 64 runs of columns, each within two chunks.
    sampled = 2 * 64 * 2 * 256
    assert dimension <= decoded_values / len(dense.norms) <= dimension + sampled
    assert encoded.norms == pytest.approx(dense.norms, rel=1e-12)
    assert encoded.distances == pytest.approx(dense.distances, rel=1e-12)
