from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.notices import codes
from support.samples import FLOAT64, small

from comlad import save_initial
from comlad.experiment import read_experiment
from comlad.rounds.stages import Downlink
from comlad_device.storage import needs as device_needs
from comlad_lab.engines import needs as engine_needs
from comlad_server._options import ServerOptions
from comlad_server.advice import resource_warnings
from comlad_server.setup import PreparedRun, prepare
from comlad_server.setup.needs import estimate_needs

DIMENSION = 2000
MODEL_BYTES = 8 * DIMENSION


def experiment(**tables: Any) -> PreparedRun:
    problem = {"kind": "quadratic", "dimension": DIMENSION}
    return small("rounds=2", **{"problem": problem, "compressor": FLOAT64} | tables)


def test_counts_the_optimizer_and_the_downlink_in_a_checkpoint() -> None:
    prepared = experiment(step={"kind": "adam", "learning_rate": 0.1}, downlink={"bits": 8})

    needs = estimate_needs(prepared)

    assert needs.checkpoint == 4 * MODEL_BYTES
    assert needs.replies == prepared.method.device_count * MODEL_BYTES


def test_counts_full_rows_for_the_sparse_replies_that_draco_decodes() -> None:
    prepared = experiment(
        devices={"count": 5, "tolerate": 1},
        coding={"kind": "draco-repetition", "load": 5},
        compressor={"kind": "random-sparsification", "keep": 20, "index": "common"},
        attack=None,
    )

    # The decoder works on a dense matrix, although a reply has only 1% of the coordinates.
    assert estimate_needs(prepared).replies == 5 * MODEL_BYTES


@pytest.mark.parametrize(
    ("compressor", "dimension"),
    [
        ({"kind": "random-sparsification", "keep": 0.01, "index": "common"}, DIMENSION),
        ({"kind": "random-sparsification", "keep": 0.01}, DIMENSION),
        ({"kind": "random-sparsification", "keep": 0.2}, 2**18),
    ],
    ids=["shared mask", "sparse", "blocks"],
)
def test_counts_no_full_rows_if_replies_stay_sparse(
    compressor: dict[str, Any], dimension: int
) -> None:
    problem = {"kind": "quadratic", "dimension": dimension}
    prepared = experiment(problem=problem, compressor=compressor, aggregator={"kind": "mean"})

    dense_bytes = prepared.method.device_count * 8 * dimension
    assert estimate_needs(prepared).replies < dense_bytes / 2


def test_counts_the_candidates_of_validated_weights(tmp_path: Path) -> None:
    save_initial({"weight": np.zeros(DIMENSION)}, tmp_path / "initial.safetensors")
    (tmp_path / "zero.py").write_text("def loss(model): return 0")
    problem = {"kind": "script", "initial": "initial.safetensors", "validation": "zero.py:loss"}
    tables = {"rounds": 1, "devices": {"count": 3}, "problem": problem}

    def memory(preset: str) -> int:
        prepared = prepare(read_experiment(tables | {"preset": preset}, tmp_path))
        return estimate_needs(prepared).memory

    assert memory("validated-fedavg") - memory("fedavg") == 5 * MODEL_BYTES


def test_both_sides_warn_if_memory_is_short(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    prepared = experiment()
    options = ServerOptions(listen="127.0.0.1:0", out=tmp_path)
    monkeypatch.setattr("comlad.system.resources.available_memory", lambda: 4 * MODEL_BYTES)
    monkeypatch.setattr("comlad.system.resources.is_in_memory", lambda _: False)

    [on_server] = resource_warnings(prepared, options, spools=False)
    [on_device] = device_needs.resource_warnings(
        prepared.method,
        devices=1,
        directory=tmp_path,
        downlink=Downlink(),
        saves=device_needs.Saving.EVERY_ROUND,
    )

    assert codes([on_server, on_device]) == ["low-memory"] * 2
    assert "--spool" in on_server.text
    assert resource_warnings(prepared, options, spools=True) == []
    assert "raise the memory limit" in on_device.text


def test_every_program_counts_its_files_in_a_tmpfs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    prepared = experiment(estimator={"kind": "ef21"}, compressor={"kind": "top-k", "keep": 0.5})
    options = ServerOptions(listen="127.0.0.1:0", out=tmp_path)
    monkeypatch.setattr("comlad.system.resources.available_memory", lambda: 0)
    monkeypatch.setattr("comlad.system.resources.is_in_memory", lambda path: path == tmp_path)

    [on_server] = resource_warnings(prepared, options, spools=False)
    [on_device] = device_needs.resource_warnings(
        prepared.method,
        devices=1,
        directory=tmp_path,
        downlink=Downlink(),
        saves=device_needs.Saving.EVERY_ROUND,
    )
    [in_process] = engine_needs.resource_warnings(prepared, tmp_path, saves_checkpoints=True)

    for warning in (on_server, on_device, in_process):
        assert f"in the tmpfs directory {tmp_path}" in warning.text
