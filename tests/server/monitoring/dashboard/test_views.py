import itertools
import json
import os
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from support.cluster import wait_until
from support.run_events import experiment_of, tracker_after
from support.run_files import RunFiles
from support.samples import small
from support.systems import needs_linux

from comlad.system.locks import lock
from comlad_cli.engines.run import RunSettings, run_prepared
from comlad_server.monitoring.dashboard import views as views_module
from comlad_server.monitoring.dashboard.contents import write_dashboard
from comlad_server.monitoring.dashboard.views import RunViews
from comlad_server.setup.prepare import prepare


def no_status() -> None:
    """In place of the status of a server."""


def views_of(
    root: Path, run: Path | None = None, status: Callable[[], Any] = no_status
) -> tuple[RunViews, threading.Event]:
    is_over = threading.Event()
    return RunViews(root, run, status, is_over), is_over


@pytest.fixture(scope="module")
def runs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with the runs `a`, `b` and `study/c`, and a link to one outside of it."""
    root = tmp_path_factory.mktemp("runs")
    outside = tmp_path_factory.mktemp("outside")
    prepared = prepare(experiment_of(2, rounds=3))
    for directory in (root / "a", root / "b", root / "study" / "c", outside / "secret"):
        run_prepared(prepared, directory, RunSettings())
    if os.name == "posix":  # on Windows, a link needs privileges
        (root / "link").symlink_to(outside / "secret")
    return root


def test_list_has_the_runs_below_the_root(runs: Path) -> None:
    views, _ = views_of(runs)

    entry = {"name": "small", "state": "finished", "closed": 3, "rounds": 3}
    assert json.loads(views.list()) == [{"id": id, **entry} for id in ("study/c", "b", "a")]
    assert views.find("link") is None
    assert views.find("../outside/secret") is None


@needs_linux("testing a lock without taking it")
def test_list_notices_that_a_run_was_killed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(views_module, "_INTERVAL_S", 0.0)
    views, _ = views_of(tmp_path)
    run = RunFiles(tmp_path / "run")
    with lock(run.directory / "rounds.jsonl"):  # as a run in progress
        (before,) = json.loads(views.list())

    wait_until(lambda: json.loads(views.list())[0]["state"] != before["state"], "its new state")
    assert before["state"] in ("waiting", "training")
    assert json.loads(views.list())[0]["state"] == "stopped"


def test_the_root_can_be_a_run(runs: Path) -> None:
    views, _ = views_of(runs / "a")

    assert [entry["id"] for entry in json.loads(views.list())] == ["a"]
    assert views.find("a") is not None


def test_a_run_in_progress_has_the_status_of_its_server(runs: Path) -> None:
    status = tracker_after().status().to_json() | {"state": "training", "closed_rounds": 2}
    views, _ = views_of(runs, runs / "a", lambda: status)

    own = views.find("a")
    other = views.find("b")

    assert own is not None
    assert other is not None
    assert json.loads(own.next().text)["status"] == json.loads(json.dumps(status))
    assert json.loads(other.next().text)["status"]["state"] == "finished"
    assert views.find("study/c") is None  # only those beside it


def test_a_run_is_read_once_for_all_who_look(runs: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    reads = itertools.count()
    monkeypatch.setattr(views_module, "_INTERVAL_S", 0.2)
    status = tracker_after().status().to_json()
    views, is_over = views_of(runs, runs / "a", lambda: status | {"number": next(reads)})
    view = views.find("a")
    assert view is not None
    started_s = time.monotonic()

    def look() -> None:
        seen = 0
        while not is_over.is_set():
            seen = view.next(seen, timeout_s=10.0).number

    threads = [threading.Thread(target=look) for _ in range(8)]
    for thread in threads:
        thread.start()
    wait_until(lambda: view.next().number >= 4, "some changes")
    is_over.set()
    for thread in threads:
        thread.join()

    assert next(reads) <= (time.monotonic() - started_s) / 0.2 + 2


def test_the_last_update_does_not_wait(runs: Path) -> None:
    views, is_over = views_of(runs)
    view = views.find("a")
    assert view is not None
    first = view.next()

    threading.Timer(0.1, is_over.set).start()
    last = view.next(first.number, timeout_s=60.0)

    assert (first.is_last, last.is_last) == (False, True)
    assert last.number == first.number  # nothing has changed


def test_reveals_neither_the_seed_nor_the_tasks_of_a_different_run(tmp_path: Path) -> None:
    seed = 8_675_309_123
    for name in ("live", "earlier"):
        run_prepared(small(seed=seed), tmp_path / name, RunSettings())
    views, _ = views_of(tmp_path, run=tmp_path / "live")

    texts = [view.next().text for id in ("live", "earlier") if (view := views.find(id))]

    live, earlier = (json.loads(text) for text in texts)
    assert live["coding"] is not None
    assert earlier["coding"] is None
    assert live["seed_digest"] == earlier["seed_digest"]
    assert str(seed).encode() not in b"".join(texts)
    assert str(seed) not in write_dashboard(tmp_path / "live").read_text("utf-8")
