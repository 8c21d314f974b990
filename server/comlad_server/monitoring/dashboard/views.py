"""The JSON views of runs, which all browsers share.

A view is the data that the dashboard shows for one run. It is rebuilt from the run's files only
when a browser asks for it, and at most once a second.
"""

import json
import math
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Any, NamedTuple

from comlad.errors import ConfigError
from comlad_server.monitoring.dashboard.contents import RunContents, find_runs
from comlad_server.network.security.key_files import file_times
from comlad_server.records.reader import read_summary

# The minimum interval between two reads of a run's files, or two scans for runs.
_INTERVAL_S = 1.0
# Each read is followed by a pause of this many times its duration.
_PAUSE_FACTOR = 5
# Runs are searched up to this many levels below the root. With the root `out`, this depth reaches
# `out/reproduction/fig4/runs/KEY`.
_MAX_DEPTH = 4
_MAX_CACHED_VIEWS = 16
_UNFINISHED = ("waiting", "training")

# Returns the status as `comlad watch --json` prints it, or None to read it from the files.
Status = Callable[[], Mapping[str, Any] | None]

_Entry = dict[str, Any]


class Update(NamedTuple):
    """One version of a run's view.

    Attributes:
        number: The version number, which starts at 1 and increases whenever the view changes.
        text: The view as UTF-8 encoded JSON.
        is_last: True if the live run had ended when the view was built, so no update follows.
    """

    number: int
    text: bytes
    is_last: bool


class _ListedRun(NamedTuple):
    file_times: tuple[int, ...]  # of rounds.jsonl and summary.json; 0 for a missing file
    entry: _Entry


class RunViews:
    """Lists the runs below a directory, and provides their views; safe to use from any thread.

    Args:
        root: The directory that is searched for runs.
        run: The directory of the live run, or None if there is none.
        status: Returns the current status of the live run.
        is_over: An event that the caller sets when the live run has ended.
    """

    def __init__(
        self, root: Path, run: Path | None, status: Status, is_over: threading.Event
    ) -> None:
        self._root = root.resolve()
        live = None if run is None else run.resolve()
        # A live run may be in a large directory such as /tmp, so only its siblings are listed.
        self._depth = _MAX_DEPTH if run is None else 1
        self._lock = threading.Lock()
        self._next_refresh_s = -math.inf
        self._runs: dict[str, Path] = {}  # by id
        self._list_json = b""
        self._entry_cache: dict[Path, _ListedRun] = {}

        def new_view(id: str, directory: Path) -> RunView:
            if directory == live:
                return RunView(id, directory, status=status, is_over=is_over)
            # A different run with the same seed would reveal the future tasks of the live run.
            return RunView(
                id, directory, status=lambda: None, is_over=is_over, shows_tasks=live is None
            )

        self._get_view = lru_cache(_MAX_CACHED_VIEWS)(new_view)

    def list(self) -> bytes:
        """Return the list of all runs as JSON, with the most recently modified run first."""
        with self._lock:
            self._refresh()
            return self._list_json

    def find(self, id: str) -> RunView | None:
        """Return the view of a run, or None if it is unknown. An id is a path below the root."""
        with self._lock:
            if id not in self._runs:
                self._refresh()
            if id not in self._runs:
                return None
            return self._get_view(id, self._runs[id])

    def _refresh(self) -> None:
        started_s = time.monotonic()
        if started_s < self._next_refresh_s:
            return

        self._runs = self._scan()
        listed = {}
        for id, directory in self._runs.items():
            # The files of a run that is just starting may be missing or incomplete, so that reading
            # or parsing them fails. Such a run is left out until a later refresh.
            with suppress(OSError, ValueError, KeyError, ConfigError):
                listed[directory] = self._read_entry(id, directory)
        self._entry_cache = listed

        newest_first = sorted(listed.values(), key=lambda run: run.file_times, reverse=True)
        self._list_json = json.dumps([run.entry for run in newest_first]).encode()
        self._next_refresh_s = _next_refresh(started_s)

    def _scan(self) -> dict[str, Path]:
        """Map run ids to directories, skipping symbolic links that point outside the root."""
        runs = {}
        for path in find_runs(self._root, self._depth):
            directory = path.resolve()
            if directory == self._root:
                runs[directory.name] = directory
            elif directory.is_relative_to(self._root):
                runs[directory.relative_to(self._root).as_posix()] = directory
        return runs

    def _read_entry(self, id: str, directory: Path) -> _ListedRun:
        modified = file_times(directory, "rounds.jsonl", "summary.json")
        times = tuple(time_ns or 0 for time_ns in modified)

        cached = self._entry_cache.get(directory)
        # A killed run changes its state without changing its files, so the cache is used only for
        # runs that have ended.
        if cached and cached.file_times == times and cached.entry["state"] not in _UNFINISHED:
            entry = cached.entry
        else:
            entry = _summary_entry(directory) or self._get_view(id, directory).entry()
        return _ListedRun(times, {"id": id, **entry})


class RunView:
    """The view of one run, which is rebuilt on demand; safe to use from any thread."""

    def __init__(
        self,
        id: str,
        directory: Path,
        status: Status,
        is_over: threading.Event,
        *,
        shows_tasks: bool = True,
    ) -> None:
        self._id = id
        self._shows_tasks = shows_tasks
        self._status = status
        self._is_over = is_over
        self._contents = RunContents(directory)
        self._lock = threading.Lock()
        self._next_refresh_s = -math.inf
        self._view: dict[str, Any] = {}
        self._update = Update(0, b"", is_last=False)

    def next(self, seen: int = 0, timeout_s: float = 0.0) -> Update:
        """Return the newest update, after waiting up to `timeout_s` for the view to change.

        Args:
            seen: The `Update.number` that the caller already has, or 0 if it has none.
            timeout_s: The longest wait. After a timeout, the unchanged update is returned.
        """
        end = time.monotonic() + timeout_s
        while True:
            with self._lock:
                self._refresh()
                update = self._update
                next_refresh_s = self._next_refresh_s
            now = time.monotonic()
            if update.number != seen or update.is_last or now >= end:
                return update
            # Sleep until the next refresh, but wake up early if the run ends.
            sleep_s = max(min(end, next_refresh_s) - now, 0.0)
            self._is_over.wait(sleep_s)

    def entry(self) -> _Entry:
        """Return the run's entry in the list of runs, without its id.

        "rounds" is the number of planned rounds, and "closed" is the number of completed ones.
        """
        with self._lock:
            self._refresh()
            status = self._view["status"]
        entry = {key: status[key] for key in ("name", "state", "rounds")}
        return entry | {"closed": status["closed_rounds"]}

    def _refresh(self) -> None:
        started_s = time.monotonic()
        is_last = self._is_over.is_set()
        has_just_ended = is_last != self._update.is_last
        if started_s < self._next_refresh_s and not has_just_ended:
            return

        self._view = {"id": self._id, **self._contents.view(self._status())}
        if not self._shows_tasks:
            self._view["coding"] = None
        text = json.dumps(self._view).encode()
        number = self._update.number
        if text != self._update.text:
            number += 1
        self._update = Update(number, text, is_last)
        self._next_refresh_s = _next_refresh(started_s)


def _next_refresh(started_s: float) -> float:
    """Return the earliest time of the next read, which leaves most of the CPU to the run."""
    now = time.monotonic()
    return now + max(_INTERVAL_S, _PAUSE_FACTOR * (now - started_s))


def _summary_entry(directory: Path) -> _Entry | None:
    """Like `RunView.entry`, but from the summary alone; None if the run has not ended."""
    summary = read_summary(directory)
    if summary is None:
        return None
    return {
        "name": summary.experiment["name"],
        "state": "finished" if summary.stopped is None else "stopped",
        "closed": summary.rounds,
        "rounds": summary.experiment["rounds"],
    }
