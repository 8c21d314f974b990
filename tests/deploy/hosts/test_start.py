"""Whole runs in which one host fails or stalls. A script replaces ssh, and the hosts are local."""

import signal
from subprocess import STDOUT
from typing import Any

import pytest
from support.cluster import (
    PATIENCE_S,
    SAFE_DEADLINE_S,
    SMALL,
    comlad,
    read_rounds,
    running,
    summary_in,
)
from support.local_hosts import Laptop
from support.ssh_runs import LiveRun

pytestmark = pytest.mark.integration

# Host a runs devices 0 and 1, host b device 2, and host c device 3.
ALL_NEEDED: dict[str, Any] = SMALL | {"rounds": 2, "devices": {"count": 4, "tolerate": 1}}
QUORUM = ALL_NEEDED | {
    "devices": {"count": 4, "tolerate": 1, "quorum": 3, "deadline_s": SAFE_DEADLINE_S}
}


@pytest.mark.long
@pytest.mark.parametrize("fault", ["stalled", "refused"])
def test_a_late_host_joins_the_running_run(laptop: Laptop, fault: str) -> None:
    laptop.set_fault("c", fault)
    command = comlad(*laptop.arguments("run", QUORUM | {"rounds": 10**7}))
    console = laptop.directory / "console.txt"

    with (
        console.open("w") as text,
        running(command, stdout=text, stderr=STDOUT, env=laptop.environment) as process,
    ):
        run = LiveRun(process, laptop.out, console)
        run.wait_for_round(missing=[3])
        (laptop.directory / "c").unlink()
        run.wait_for_round(missing=[])
        assert run.interrupt() == 128 + signal.SIGINT

    summary = summary_in(laptop.out)
    assert not any(host["has_tunnel"] for host in summary["hosts"])
    assert summary["faults"]["strangers"] == 0  # the probe of the route is not an intrusion


@pytest.mark.long
def test_a_stalled_host_does_not_hold_up_a_resume(laptop: Laptop) -> None:
    tables = ALL_NEEDED | {"devices": ALL_NEEDED["devices"] | {"deadline_s": SAFE_DEADLINE_S}}
    assert laptop.run("run", tables).returncode == 0
    laptop.set_fault("c", "stalled")

    done = laptop.run_patiently(tables | {"rounds": 3}, "--resume")

    assert done.returncode == 0, done.stderr
    assert [record["missing"] for record in read_rounds(laptop.out)] == [[], [], [3]]
    assert "lost c with device 3 (the run ended before its setup)" in done.stderr


@pytest.mark.long
@pytest.mark.parametrize("fault", ["hidden exit", "refused"])
def test_a_comparison_marks_the_replies_that_the_server_lacks(laptop: Laptop, fault: str) -> None:
    laptop.set_fault("c", fault)

    done = laptop.run("bandwidth", QUORUM)

    assert done.returncode == 0, done.stderr
    assert "Replies missing" in " ".join(done.stdout.split())
    assert "replies of device 3 are missing from 2 of 2 rounds" in " ".join(done.stdout.split())
    assert "(replies missing)" in (laptop.out / "table.md").read_text()


@pytest.mark.long
def test_a_comparison_uses_a_complete_run_despite_a_reported_crash(laptop: Laptop) -> None:
    laptop.set_fault("c", "false crash")
    patient = QUORUM | {"devices": QUORUM["devices"] | {"deadline_s": PATIENCE_S}}

    done = laptop.run("bandwidth", patient)

    assert done.returncode == 0, done.stderr
    assert 'c reports "it crashed"' in done.stderr
    assert "missing" not in done.stdout
    assert "failed" not in (laptop.out / "table.md").read_text()
