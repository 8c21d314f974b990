"""The exits of device processes that end a local run, tested without starting a process."""

import asyncio
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from support.samples import tables
from support.summaries import summary_with

from comlad.experiment.toml_tables import read_experiment
from comlad_deploy import processes
from comlad_deploy.launch import DeviceLaunch, Program
from comlad_deploy.processes import _Cluster
from comlad_deploy.scripts import ScriptFailures
from comlad_deploy.server_process import ServerProcess
from comlad_device import ATTACK_FAILED, SCRIPT_FAILED
from comlad_server.records.findings import Finding


def ends_run(
    directory: Path,
    status: int,
    *,
    ids: tuple[int, ...] = (0,),
    program: Program | None = "comlad-byzantine",
    has_script: bool = False,
    has_started: bool = True,
) -> bool:
    """Return True if an exit ends a run of five devices, which can spare one script."""
    experiment = read_experiment(tables())
    server = ServerProcess(experiment, directory, watch=lambda _: None)
    server.has_started = has_started
    cluster = _Cluster(
        server,
        network=None,
        failures=ScriptFailures(experiment, strict=False),
        watchdog_variables={},
        fork_server=None,
    )
    device = DeviceLaunch(ids, program, command=(), variables={}, has_script=has_script)
    process = Mock(returncode=status, wait=AsyncMock(return_value=status))
    process.stderr.at_eof.return_value = True
    return asyncio.run(cluster._device_failure(device, process)) is not None


@pytest.mark.parametrize(
    ("status", "has_script", "ends"),
    [
        (0, False, False),
        (1, False, True),
        (-9, False, True),  # killed by SIGKILL
        (-9, True, False),
        (SCRIPT_FAILED, True, False),
        (ATTACK_FAILED, True, True),
    ],
)
def test_a_run_survives_only_the_failure_of_a_script(
    tmp_path: Path, status: int, has_script: bool, ends: bool
) -> None:
    assert ends_run(tmp_path, status, has_script=has_script) == ends


@pytest.mark.parametrize("status", [0, SCRIPT_FAILED])
def test_any_exit_before_the_first_round_ends_the_run(tmp_path: Path, status: int) -> None:
    assert ends_run(tmp_path, status, has_script=True, has_started=False)


def test_a_process_may_fail_only_if_all_its_devices_are_banned(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ban = Finding(0, round=1, kind="wrong", reason="")
    acquittal = Finding(1, round=1, kind="acquitted", reason="", is_ban=False)
    monkeypatch.setattr(processes, "read_findings", lambda _: [ban, acquittal])

    assert not ends_run(tmp_path, status=1, ids=(0,))
    assert ends_run(tmp_path, status=1, ids=(1,))
    assert ends_run(tmp_path, status=1, ids=(0, 2))


def test_a_lifted_ban_excuses_no_crash(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    ban = Finding(0, round=1, kind="wrong", reason="")
    clearance = Finding(0, round=2, kind="cleared", reason="", is_ban=False)
    monkeypatch.setattr(processes, "read_findings", lambda _: [ban, clearance])

    # The device belongs to the run again, so its crash would distort the result.
    assert ends_run(tmp_path, status=1, ids=(0,))


@pytest.mark.parametrize(
    ("program", "status", "absent", "ends"),
    [
        (None, 1, [], False),
        (None, -11, [1], False),
        (None, ATTACK_FAILED, [], False),  # this status has no meaning for an external program
        (None, 1, [0], True),  # it crashed earlier, and was slow to exit
        ("comlad-byzantine", -11, [], False),
        ("comlad-byzantine", ATTACK_FAILED, [], True),  # its filter stalled during the run
        ("comlad-device", -11, [], True),
    ],
)
def test_only_an_attacker_that_has_completed_the_run_may_fail_afterward(
    tmp_path: Path, program: Program | None, status: int, absent: list[int], ends: bool
) -> None:
    (tmp_path / "summary.json").write_text(summary_with(absent_at_end=absent).to_text())

    assert ends_run(tmp_path, status, program=program) == ends
