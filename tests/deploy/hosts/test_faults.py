"""Interruptions, lost hosts and malicious hosts during a run on real SSH hosts."""

import re
import shutil
import signal
import subprocess
from contextlib import suppress
from pathlib import Path

import psutil
import pytest
from support.cluster import summary_in, wait_until
from support.example_copies import EXAMPLES
from support.ssh_hosts import BareHost, Bed
from support.ssh_runs import ENDLESS, IMPATIENT, SIX_DEVICES, LiveRun, leftovers, live_run

pytestmark = [pytest.mark.integration, pytest.mark.long]


def processes_with(word: str, host: BareHost) -> list[psutil.Process]:
    found = []
    for process in host.processes():
        with suppress(psutil.Error):
            if word in " ".join(process.cmdline()):
                found.append(process)
    return found


def agent_of(host: BareHost) -> psutil.Process:
    (agent,) = processes_with("-m comlad_deploy.agent", host)
    return agent


def absence_warnings(run: LiveRun) -> list[str]:
    """The closing warnings about lost hosts."""
    return re.findall(r"^warning: lost .*", run.output, re.MULTILINE)


def test_two_runs_share_neither_their_authority_nor_a_ctrl_c(one_host: Bed) -> None:
    with live_run(one_host, ENDLESS) as first, live_run(one_host, ENDLESS, out="second") as second:
        first.wait_for_round(missing=[])
        second.wait_for_round(missing=[])
        authorities = (one_host["host-a"].directory / "tmp").glob("comlad-*/keys/0/ca.pem")
        assert len({file.read_bytes() for file in authorities}) == 2

        assert first.interrupt() == 130
        second.wait_for_round(missing=[])
        assert second.interrupt() == 130

    assert leftovers(one_host) == []
    summary = summary_in(second.out)
    assert summary["faults"]["missing"] == 0
    assert [host["name"] for host in summary["hosts"]] == ["host-a"]


def test_nothing_stays_after_the_launcher_is_killed(one_host: Bed) -> None:
    with live_run(one_host, ENDLESS) as run:
        run.wait_for_round(missing=[])

        run.process.send_signal(signal.SIGKILL)

        wait_until(lambda: not leftovers(one_host), "the end of all processes")


def test_a_host_cleans_up_after_the_network_is_lost(one_host: Bed) -> None:
    host = one_host["host-a"]
    with live_run(one_host, IMPATIENT, constants="connection.SILENCE_S = 12") as run:
        run.wait_for_round(missing=[])

        one_host.laptop.cut_link()

        wait_until(lambda: not host.processes(), "the end of the host's processes")
        assert not list((host.directory / "tmp").iterdir())

        one_host.laptop.restore_link()
        run.wait_for_output("host-a is ready")
        run.wait_for_round(missing=[])


def test_a_lost_host_is_missing_until_ssh_works_again(two_hosts: Bed) -> None:
    with live_run(two_hosts, IMPATIENT) as run:
        run.wait_for_round(missing=[])

        two_hosts["host-a"].stop_sshd()
        two_hosts["host-a"].drop_connections()
        run.wait_for_round(missing=[0, 1, 2])
        two_hosts["host-a"].start_sshd()
        run.wait_for_round(missing=[])

        run.interrupt()

    assert run.output.count("lost host-a with devices 0-2") == 2  # at once, and at the end
    assert "host-a is ready" in run.output
    (warning,) = absence_warnings(run)
    assert warning.startswith("warning: lost host-a with devices 0-2 (")
    assert "; check the host and its network; " in warning
    assert leftovers(two_hosts) == []
    purposes = [set(host["uploaded"]) for host in summary_in(run.out)["hosts"]]
    assert purposes == [{"setup", "recovery"}, {"setup"}]


def test_the_closing_lines_name_each_lost_host_once(bed: Bed) -> None:
    tables = ENDLESS | {"devices": {"count": 6, "deadline_s": 5}}
    del tables["attack"]
    with live_run(bed, tables, constants="connection.SILENCE_S = 12") as run:
        run.wait_for_round(missing=[])

        bed["host-a"].cut_link()
        bed["host-b"].stop_sshd()
        bed["host-b"].drop_connections()
        run.wait_for_output("lost host-a")
        run.wait_for_round(missing=[0, 1, 2, 3])
        run.interrupt()

    assert [warning.partition(" (")[0] for warning in absence_warnings(run)] == [
        "warning: lost host-a with devices 0-1",
        "warning: lost host-b with devices 2-3",
    ]


def test_a_new_agent_ends_the_devices_of_a_connection_that_only_the_launcher_has_lost(
    one_host: Bed,
) -> None:
    with live_run(one_host, IMPATIENT) as run:
        run.wait_for_round(missing=[])
        old_devices = processes_with("-m comlad_device", one_host["host-a"])
        assert len(old_devices) == 6

        agent_of(one_host["host-a"]).suspend()  # it cannot notice the end of its connection
        one_host["host-a"].drop_connections()

        run.wait_for_output("host-a is ready")
        assert not set(old_devices) & set(processes_with("-m comlad_device", one_host["host-a"]))
        run.wait_for_round(missing=[])


def test_a_host_rejoins_with_the_files_from_the_start_of_the_run(one_host: Bed) -> None:
    plugin = Path(shutil.copy(EXAMPLES / "plugins/int8.py", one_host.laptop.home))
    with live_run(one_host, IMPATIENT | {"compressor": {"kind": "int8.py:Int8"}}) as run:
        run.wait_for_round(missing=[])

        plugin.unlink()
        one_host["host-a"].run("rm -r .cache/comlad/bundles/files-*")
        one_host["host-a"].drop_connections()

        run.wait_for_output("host-a is ready")
        run.wait_for_round(missing=[])


def test_a_killed_agent_leaves_no_device_or_key(two_hosts: Bed) -> None:
    host = two_hosts["host-a"]
    with live_run(two_hosts, IMPATIENT) as run:
        run.wait_for_round(missing=[])
        host.stop_sshd()

        agent_of(host).kill()

        wait_until(lambda: not host.processes(), "the end of the devices")
        assert not list((host.directory / "tmp").iterdir())
        run.wait_for_round(missing=[0, 1, 2])


def test_a_crashed_attacker_does_not_end_the_run_but_marks_its_results(one_host: Bed) -> None:
    lines = [
        "from dataclasses import dataclass",
        "@dataclass(frozen=True)",
        "class Crash:",
        "    def __call__(self, view):",
        "        return view.honest * (1 // (3 - view.round))",
    ]
    (one_host.laptop.home / "crash.py").write_text("\n".join(lines))
    tables = IMPATIENT | {"rounds": 10, "attack": {"kind": "crash.py:Crash"}}

    with live_run(one_host, tables) as run:
        assert run.wait() == 0, run.output

    summary = summary_in(run.out)
    assert summary["rounds"] == 10
    warning = next(each for each in summary["notices"] if each["code"] == "host-process-failed")
    assert "ZeroDivisionError" in warning["text"]
    assert "understate the attack" in warning["text"]


def test_false_reports_and_floods_do_not_disturb_a_run(one_host: Bed) -> None:
    with live_run(one_host, IMPATIENT) as run:
        run.wait_for_round(missing=[])
        agent = agent_of(one_host["host-a"])
        exit_report = '{"type": "Exited", "process": 0, "failure": "\\u001b[2J\\rverdict: bad"}'

        with open(f"/proc/{agent.pid}/fd/1", "w") as replies:
            replies.write(f"@comlad {exit_report}\n")
        run.wait_for_output("host-a reports")
        with open(f"/proc/{agent.pid}/fd/2", "w") as log:
            flood = subprocess.Popen(["yes", "\x1b[2J"], stdout=log)
        with flood:
            try:
                log_file = run.out / "logs/host-a.log"
                wait_until(lambda: log_file.stat().st_size > 10**5, "the flood")
                run.wait_for_round(missing=[])
            finally:
                flood.kill()

    assert "\x1b" not in run.output + log_file.read_text()
    assert "\nverdict: bad" not in run.output


def test_a_host_that_never_starts_its_devices_cannot_stall_the_start(one_host: Bed) -> None:
    (one_host.laptop.home / "idle.sh").write_text("#!/bin/sh\nexec sleep infinity\n")
    (one_host.laptop.home / "idle.sh").chmod(0o755)
    tables = SIX_DEVICES | {"attack": {"command": ["./idle.sh"]}}
    tables["devices"] = tables["devices"] | {"deadline_s": 1}  # the interval of "waiting" events

    with live_run(one_host, tables, constants="supervision.CONNECT_S = 1") as run:
        assert run.wait() == 1

    assert "\n  host-a: device" in run.output
    assert "did not connect" in run.output
    assert leftovers(one_host) == []


def test_a_host_that_ignores_the_end_cannot_hold_up_the_command(one_host: Bed) -> None:
    with live_run(one_host, IMPATIENT, constants="host._STOP_S = 1") as run:
        run.wait_for_round(missing=[])
        agent_of(one_host["host-a"]).suspend()

        assert run.interrupt() == 130

        wait_until(lambda: not one_host.laptop.processes(), "the end of ssh")
