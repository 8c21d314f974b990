"""A server's dashboard runs in a separate process, whose failure does not affect the run."""

import json
import os
import signal
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.request import urlopen

import psutil
import pytest
from support.cluster import (
    PATIENCE_S,
    SMALL,
    Server,
    devices,
    run_summary,
    serving,
    wait_until,
    write_experiment_file,
)
from support.summaries import total_bytes

pytestmark = pytest.mark.integration

LONG = SMALL | {"rounds": 10**6, "devices": {"count": 2, "deadline_s": PATIENCE_S}}


@contextmanager
def shown(tables: dict[str, Any], directory: Path) -> Iterator[tuple[Server, str]]:
    """A server and the URL of its dashboard."""
    with serving(tables, directory, "--dashboard", "127.0.0.1:0") as server:
        wait_until(lambda: len(server.events()) > 1, "the address of the dashboard")
        yield server, server.events()[1]["url"]


def dashboard_process(server: Server) -> int:
    """The id of the process that serves the dashboard."""
    (child,) = psutil.Process(server.process.pid).children()
    return child.pid


def read_events(url: str) -> list[dict[str, Any]]:
    """All views that a dashboard receives until the run is over."""
    with urlopen(url, timeout=PATIENCE_S) as events:
        lines = [line for line in events if line.startswith(b"data: ")]
    return [json.loads(line.removeprefix(b"data: ")) for line in lines]


@pytest.mark.long
def test_shows_the_end_of_a_run_and_stays_as_a_file(tmp_path: Path) -> None:
    with shown(SMALL, tmp_path) as (server, url):
        with urlopen(f"{url}health") as response:
            assert response.status == 200
        with devices(server.address, "0-3"):
            views = read_events(f"{url}events?run=out")
            summary = server.finish()
        status, log = server.end()

    last = views[-1]
    assert (status, last["id"], last["status"]["state"]) == (0, "out", "finished")
    assert last["status"]["loss"] == summary["loss"]["final"]
    assert last["status"]["bytes"] == total_bytes(summary)
    assert last["status"]["devices"][3]["peer"].startswith("ipv4:127.0.0.1:")
    assert "<!doctype html>" in (server.out / "dashboard.html").read_text("utf-8")
    assert "dashboard" not in log.replace(f"dashboard on {url}", "")


@pytest.mark.long
def test_ends_with_a_server_that_is_killed(tmp_path: Path) -> None:
    with shown(LONG, tmp_path) as (server, url):
        process = dashboard_process(server)
        with urlopen(f"{url}events?run=out", timeout=PATIENCE_S) as events:
            events.readline()
            server.process.kill()
            *_, last = [line for line in events if line.startswith(b"data: ")]
        wait_until(lambda: not psutil.pid_exists(process), "the end of the dashboard")

    status = json.loads(last.removeprefix(b"data: "))["status"]
    assert status["state"] == "stopped"
    assert "killed" in status["reason"]
    assert not (server.out / "dashboard.html").exists()  # a different run may have taken over


@pytest.mark.long
def test_a_run_continues_without_its_dashboard(tmp_path: Path) -> None:
    expected = run_summary(write_experiment_file(tmp_path, SMALL), tmp_path / "other")

    with shown(SMALL, tmp_path) as (server, _):
        os.kill(dashboard_process(server), signal.SIGKILL)
        wait_until(lambda: server.says("the dashboard failed"), "a warning")
        with devices(server.address, "0-3"):
            summary = server.finish()

    assert summary["model_sha256"] == expected["model_sha256"]


@pytest.mark.long
def test_a_signal_to_all_processes_leaves_the_dashboard(tmp_path: Path) -> None:
    with shown(LONG, tmp_path) as (server, url):
        with urlopen(f"{url}health"), devices(server.address, 0, 1):
            wait_until(lambda: server.rounds_closed() > 0, "a round")
            os.kill(dashboard_process(server), signal.SIGTERM)
            server.process.send_signal(signal.SIGTERM)
            _, log = server.end()

    assert "<!doctype html>" in (server.out / "dashboard.html").read_text("utf-8")
    assert "the dashboard failed" not in log


@pytest.mark.long
def test_an_address_in_use_is_refused_before_the_run(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        with serving(SMALL, tmp_path, "--dashboard", address) as server:
            status, log = server.end()

    assert status == 2
    assert f"{address} (--dashboard)" in log
    assert not server.out.exists()
