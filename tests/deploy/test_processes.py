"""The environment of device processes, and the reasons that are given for their failure."""

import asyncio
import signal
import sys
from pathlib import Path

import numpy as np
import pytest
from support.document_text import files_in, read_page

import comlad
from comlad.experiment.toml_tables import read_experiment
from comlad_deploy.processes import run_processes
from comlad_deploy.server_process import ProcessError
from comlad_server.setup.prepare import prepare

pytestmark = [
    pytest.mark.central,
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


def with_smallest_device(directory: Path, ending: str, leaves: bool = False) -> dict[str, object]:
    """An experiment whose attacker runs `ending` after `Finished`, or after it `leaves`."""
    code = files_in(read_page("docs/reference/protocol.md"))["constant.py"]
    if leaves:
        code += "    if response.round.round == 1: channel.close(); break\n"
    program = directory / "attacker.py"
    program.write_text(f"import signal, time\n{code}{ending}\n")
    return {
        "rounds": 3,
        "devices": {"count": 5, "byzantine": [2]},
        "problem": {"kind": "quadratic"},
        "attack": {"command": [sys.executable, str(program)]},
        "aggregator": {"kind": "median"},
        "step": {"learning_rate": 0.1},
    }


@pytest.mark.long
@pytest.mark.parametrize("ending", ["os._exit(1)", "os.kill(os.getpid(), 9)", "signal.pause()"])
def test_an_attacker_cannot_fail_a_finished_run(tmp_path: Path, ending: str) -> None:
    prepared = prepare(read_experiment(with_smallest_device(tmp_path, ending)))

    summary = asyncio.run(run_processes(prepared, tmp_path / "out", strict=True))

    assert summary.accepted == 5 * 3  # devices and rounds


@pytest.mark.long
def test_an_early_crash_fails_the_run_even_if_the_attacker_exits_later(tmp_path: Path) -> None:
    summary = str(tmp_path / "out" / "summary.json")
    ending = f"while not os.path.exists({summary!r}): time.sleep(0.01)\nos._exit(1)"
    tables = with_smallest_device(tmp_path, ending, leaves=True)

    assert failure_of(tables, tmp_path).startswith("device 2 failed")
