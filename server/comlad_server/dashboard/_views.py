"""JSON views of runs, shared by all browsers. Files are read on demand, at most once a second."""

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
from comlad.runs import read_summary
from comlad_server.certificates import file_times
from comlad_server.dashboard._contents import RunContents, find_runs

# The minimum interval between two reads of a run's files, or two scans for runs.
_INTERVAL_S = 1.0
# Each read is followed by a pause of this many times its duration.
_PAUSE = 5
# Deep enough to find out/reproduction/fig4/runs/KEY below out.
_MAX_DEPTH = 4
_MAX_CACHED_VIEWS = 16

# Returns the status as `comlad watch --json` prints it, or None to read it from the files.
Status = Callable[[], Mapping[str, Any] | None]

_Entry = dict[str, Any]


class Update(NamedTuple):
    """A view as JSON; `number` increases with every change."""

    number: int
    text: bytes
    is_last: bool


class Views:
    """The runs below `root`. `run` is the live run, if any; `is_over` is set when it ends."""

    def __init__(
        self, root: Path, run: Path | None, status: Status, is_over: threading.Event
    ) -> None:
        self._root = root.resolve()
        live = run and run.resolve()
        # A live run may be in a large directory such as /tmp, so only its siblings are listed.
        self._depth = _MAX_DEPTH if run is None else 1
        self._lock = threading.Lock()
        self._next_refresh_s = -math.inf
        self._runs: dict[str, Path] = {}
        self._list = b""
        self._entries: dict[Path, tuple[tuple[int, ...], _Entry]] = {}

        def new_view(id: str, directory: Path) -> RunView:
            return RunView(id, directory, status if directory == live else lambda: None, is_over)

        self._view = lru_cache(_MAX_CACHED_VIEWS)(new_view)

    def list(self) -> bytes:
        """All runs as JSON, newest first."""
        with self._lock:
            self._refresh()
            return self._list

    def find(self, id: str) -> "RunView | None":
        with self._lock:
            if id not in self._runs:
                self._refresh()
            return self._view(id, self._runs[id]) if id in self._runs else None

    def _refresh(self) -> None:
        if (started_s := time.monotonic()) < self._next_refresh_s:
            return
        # Ignore symbolic links that point outside the root.
        found = [path.resolve() for path in find_runs(self._root, self._depth)]
        self._runs = {
            path.name if path == self._root else str(path.relative_to(self._root)): path
            for path in found
            if path.is_relative_to(self._root)
        }
        entries = {}
        for id, directory in self._runs.items():
            with suppress(OSError, ValueError, KeyError, ConfigError):  # it is being written
                times = tuple(t or 0 for t in file_times(directory, "rounds.jsonl", "summary.json"))
                known, entry = self._entries.get(directory, (None, {}))
                # The files of a killed run do not change, so always reread unfinished runs.
                if times != known or entry["state"] in ("waiting", "training"):
                    entry = _summary_entry(directory) or self._view(id, directory).entry()
                entries[directory] = times, {"id": id, **entry}
        self._entries = entries
        newest = sorted(entries.values(), key=lambda each: each[0], reverse=True)
        self._list = json.dumps([entry for _, entry in newest]).encode()
        self._next_refresh_s = _next_refresh(started_s)


class RunView:
    def __init__(self, id: str, directory: Path, status: Status, is_over: threading.Event) -> None:
        self._id = id
        self._status = status
        self._is_over = is_over
        self._contents = RunContents(directory)
        self._lock = threading.Lock()
        self._next_refresh_s = -math.inf
        self._view: dict[str, Any] = {}
        self._update = Update(0, b"", is_last=False)

    def next(self, seen: int = 0, timeout_s: float = 0.0) -> Update:
        """Return the newest update, waiting up to `timeout_s` for one newer than `seen`."""
        end = time.monotonic() + timeout_s
        while True:
            with self._lock:
                self._refresh()
                update = self._update
                next_refresh_s = self._next_refresh_s
            now = time.monotonic()
            if update.number != seen or update.is_last or now >= end:
                return update
            self._is_over.wait(max(min(end, next_refresh_s) - now, 0.0))

    def entry(self) -> _Entry:
        """The run's entry in the list of runs, without its id."""
        with self._lock:
            self._refresh()
            status = self._view["status"]
        entry = {key: status[key] for key in ("name", "state", "rounds")}
        return entry | {"closed": status["closed_rounds"]}

    def _refresh(self) -> None:
        started_s = time.monotonic()
        is_last = self._is_over.is_set()
        if started_s < self._next_refresh_s and is_last == self._update.is_last:
            return
        self._view = {"id": self._id, **self._contents.view(self._status())}
        text = json.dumps(self._view).encode()
        number = self._update.number + (text != self._update.text)
        self._update = Update(number, text, is_last)
        self._next_refresh_s = _next_refresh(started_s)


def _next_refresh(started_s: float) -> float:
    """The time of the next read, chosen to leave most of the CPU to the run."""
    now = time.monotonic()
    return now + max(_INTERVAL_S, _PAUSE * (now - started_s))


def _summary_entry(directory: Path) -> _Entry | None:
    """Like `RunView.entry`, but from the summary alone; None if the run has not ended."""
    if (summary := read_summary(directory)) is None:
        return None
    return {
        "name": summary["experiment"]["name"],
        "state": "stopped" if "stopped" in summary else "finished",
        "closed": summary["rounds"],
        "rounds": summary["experiment"]["rounds"],
    }
