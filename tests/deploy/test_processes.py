"""The environment of device processes, and the reasons that are given for their failure."""

import asyncio
import signal
import sys
from pathlib import Path

import numpy as np
import pytest

import comlad
from comlad.experiment import read_experiment
from comlad_deploy.processes import run_processes
from comlad_deploy.server_process import ProcessError
from comlad_server.setup import prepare

pytestmark = [
    pytest.mark.integration,
    pytest.mark.skipif(sys.platform != "linux", reason="requires real-time signals"),
]


def failure_of(tables: dict[str, object], directory: Path) -> str:
    prepared = prepare(read_experiment({"rounds": 1, **tables}))
    with pytest.raises(ProcessError) as caught:
        asyncio.run(run_processes(prepared, directory / "out"))
    return str(caught.value)


@pytest.mark.long
def test_scripts_do_not_inherit_the_variables_that_the_run_sets(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    for name in ("COMLAD_CACHE", "no_grpc_proxy"):
        monkeypatch.setenv(name, str(tmp_path))
    comlad.save_initial({"w": np.zeros(2)}, initial := tmp_path / "initial.safetensors")
    command = ["sh", "-c", "echo cache=$COMLAD_CACHE direct=$no_grpc_proxy; exit 1"]
    problem = {"kind": "script", "initial": str(initial)}
    devices = {"count": 1, "command": command}

    failure_of({"preset": "fedavg", "devices": devices, "problem": problem}, tmp_path)

    assert "cache=none direct=127.0.0.1" in capfd.readouterr().err


@pytest.mark.long
def test_reports_a_signal_that_has_no_name(tmp_path: Path) -> None:
    number = signal.SIGRTMIN + 1
    tables: dict[str, object] = {
        "devices": {"count": 3, "byzantine": [2]},
        "problem": {"kind": "quadratic"},
        "attack": {"command": ["sh", "-c", f"kill -{number} $$"]},
        "aggregator": {"kind": "median"},
        "step": {"learning_rate": 0.1},
    }

    assert failure_of(tables, tmp_path) == f"device 2 failed: killed by signal {number}"
