"""`comlad dashboard`, and the browser of `comlad run --open`."""

import json
import os
import signal
import socket
import subprocess
import sys
from pathlib import Path
from urllib.request import urlopen

import pytest
from support.cluster import PATIENCE_S, SMALL, comlad, run_comlad, running, write_experiment_file
from support.expected_errors import raises

from comlad_cli.commands.dashboard import local_dashboard, show_runs

# A fake browser that follows the dashboard's events and saves the last one.
BROWSER = """
import json, sys
from pathlib import Path
from urllib.request import urlopen

url = sys.argv[1]
run = json.load(urlopen(url + "runs"))[0]["id"]
events = [line for line in urlopen(url + "events?run=" + run) if line.startswith(b"data: ")]
Path(__file__).with_suffix(".json").write_bytes(events[-1].removeprefix(b"data: "))
"""


@pytest.mark.integration
@pytest.mark.parametrize("engine", ["processes", "inprocess"])
@pytest.mark.long
def test_a_browser_sees_the_end_of_a_short_run(tmp_path: Path, engine: str) -> None:
    browser = tmp_path / "browser.py"
    out = tmp_path / "out"
    browser.write_text(BROWSER)
    file = write_experiment_file(tmp_path, SMALL)

    done = run_comlad(
        *("run", file, "--out", out, "--engine", engine, "--open"),
        env={**os.environ, "BROWSER": f"{sys.executable} {browser} %s"},
    )

    view = json.loads(browser.with_suffix(".json").read_text())
    assert done.returncode == 0, done.stderr
    assert (view["id"], view["status"]["state"]) == ("out", "finished")
    assert "dashboard: http://127.0.0.1:" in done.stdout
    assert f"  dashboard {out}/dashboard.html\n" in done.stdout


@pytest.mark.integration
@pytest.mark.long
def test_shows_a_directory_until_it_is_interrupted(tmp_path: Path) -> None:
    file = write_experiment_file(tmp_path, SMALL)
    run_comlad("run", file, "--engine", "inprocess", "--out", tmp_path / "out" / "first")

    command = comlad("dashboard", tmp_path / "out", "--listen", "127.0.0.1:0")
    with running(command, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        url = process.stdout.readline().split()[1]
        with urlopen(f"{url}runs", timeout=PATIENCE_S) as response:
            (run,) = json.load(response)
        process.send_signal(signal.SIGINT)
        status = process.wait(PATIENCE_S)

    assert (run["id"], run["state"], status) == ("first", "finished", 0)


def test_refuses_a_missing_directory(tmp_path: Path) -> None:
    with raises("unreadable"):
        show_runs(tmp_path / "none", None, in_browser=False)


def test_takes_another_port_if_8080_is_in_use() -> None:
    with socket.socket() as taken:
        taken.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            taken.bind(("127.0.0.1", 8080))
        except OSError:  # by another program
            pass
        else:
            taken.listen()
        dashboard = local_dashboard()
        dashboard.end()

    assert dashboard.url != "http://127.0.0.1:8080/"
