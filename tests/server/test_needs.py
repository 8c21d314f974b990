from pathlib import Path
from typing import Any

import pytest
from samples import small

from comlad.experiment import PreparedRun
from comlad_device import _needs as device_needs
from comlad_server._options import ServerOptions
from comlad_server.needs import estimate_needs, resource_warnings

DIMENSION = 2000
MODEL_BYTES = 8 * DIMENSION


def experiment(**tables: Any) -> PreparedRun:
    problem = {"kind": "quadratic", "dimension": DIMENSION}
    return small("rounds=2", **{"problem": problem, "compressor": None} | tables)


def test_counts_the_optimizer_and_the_downlink_in_a_checkpoint() -> None:
    prepared = experiment(step={"kind": "adam", "learning_rate": 0.1}, downlink={"bits": 8})

    needs = estimate_needs(prepared)

    assert needs.checkpoint == 4 * MODEL_BYTES
    assert needs.replies == prepared.method.device_count * MODEL_BYTES


def test_both_sides_warn_if_memory_is_short(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    prepared = experiment()
    options = ServerOptions(listen="127.0.0.1:0", out=tmp_path)
    monkeypatch.setattr("comlad.process.resources.available_memory", lambda: 3 * MODEL_BYTES)

    [on_server] = resource_warnings(prepared, options, spools=False)
    [on_device] = device_needs.resource_warnings(prepared.method, devices=1, directory=tmp_path)

    assert "--spool" in on_server
    assert resource_warnings(prepared, options, spools=True) == []
    assert "raise the memory limit" in on_device
