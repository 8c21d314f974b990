"""The dashboard's contents: the data of each run, and the HTML document that shows it."""

import json
import math
import os
from collections import deque
from collections.abc import Collection, Mapping, Sequence
from itertools import groupby
from pathlib import Path
from statistics import median
from string import Template
from typing import Any

from comlad.config import read_fields
from comlad.files import write_file
from comlad.rounds import Devices, byzantine_devices
from comlad.runs import ReplyMeasures, RoundRecord, RunReader, reading, site_metrics

_MEAN_ROUNDS = 10
_SELECTION = ("best", "stopped_early")
_AXES = ("rounds", "up_message_bytes", "seconds")

_Row = Mapping[str, float]  # from `Totals.row`
_SCRIPTS = ("text", "run", "curves", "distances", "devices", "dashboard")
_STATIC = Path(__file__).with_name("static")


def write_dashboard(directory: Path, *others: Path, out: Path | None = None) -> Path:
    """Write a self-contained dashboard.html to `out` (default: the first run), and return its path."""
    runs = [directory, *others]
    parent = os.path.commonpath([run.absolute().parent for run in runs])
    views = [{"id": os.path.relpath(run, parent), **RunContents(run).view()} for run in runs]
    path = (out or directory) / "dashboard.html"
    write_file(path, render(views))
    return path


def render(views: Sequence[dict[str, Any]] | None) -> str:
    """Render the dashboard with embedded views; if None, it fetches them from the server."""
    return Template(_read("dashboard.html")).substitute(
        style=_read("uplot/uPlot.min.css") + _read("dashboard.css"),
        licence=_read("uplot/LICENSE"),
        plots=_read("uplot/uPlot.iife.min.js"),
        # Names in the views are untrusted: "</script>" must not end the element.
        views=json.dumps(views).replace("<", "\\u003c"),
        program="\n".join(_read(f"{name}.js") for name in _SCRIPTS),
    )


def _read(name: str) -> str:
    return (_STATIC / name).read_text("utf-8")


def find_runs(root: Path, depth: int) -> list[Path]:
    """Find the run directories up to `depth` levels below `root`, sorted by name."""
    runs = []
    for name, subdirectories, files in os.walk(root):
        directory = Path(name)
        if len(directory.relative_to(root).parts) < depth:
            subdirectories[:] = sorted(name for name in subdirectories if not name.startswith("."))
        else:
            subdirectories.clear()
        if "rounds.jsonl" in files and "experiment.toml" in files:
            runs.append(directory)
    return runs


class RunContents:
    """Follows the files of a run, and keeps only the data that the dashboard shows."""

    def __init__(self, directory: Path) -> None:
        self._run = RunReader(directory)
        self._clear()

    def view(self, status: Mapping[str, Any] | None = None) -> dict[str, Any]:
        """Build the JSON view, with the server's live `status` if there is one.

        `byzantine` is None if the Byzantine devices are redrawn every round. `site_curve` has the
        combined site metrics. `replies` is averaged over the last 10 measured rounds, because a
        single round is mostly noise.
        """
        run = self._run
        with reading(run.directory):
            for record in run.read():
                self._add(record)
            if not run.totals.rounds:
                self._clear()
            elif run.totals.sites.get("rounds") == run.totals.rounds:  # the final model
                self._add_sites(run.totals.sites["metrics"])
            # Parse only [devices]: other components may require PyTorch.
            devices = read_fields(Devices, run.experiment["devices"])
            seed = run.experiment["seed"]
            return {
                "experiment": run.experiment,
                "byzantine": None if devices.redraw else sorted(byzantine_devices(devices, seed)),
                "status": status or run.status().to_json(),
                "curve": self._evaluated.columns(),
                "site_curve": self._sites.columns(),
                "selection": {key: (run.summary or {}).get(key) for key in _SELECTION},
                "replies": _means([*self._replies][-1:] if devices.redraw else self._replies),
            }

    def _clear(self) -> None:
        self._evaluated = Curve()
        self._sites = Curve()
        self._axes = dict.fromkeys(_AXES, 0.0)  # after the last round
        self._replies = deque[ReplyMeasures](maxlen=_MEAN_ROUNDS)

    def _add(self, record: RoundRecord) -> None:
        if record.round == 0:
            self._clear()
        self._add_sites(record.sites)  # they describe the model before the round
        row = self._run.totals.row(record)
        self._evaluated.add(row, record.metrics)
        self._axes = {name: row[name] for name in _AXES}
        if record.replies:
            self._replies.append(record.replies)

    def _add_sites(self, combined: Mapping[str, float]) -> None:
        if metrics := site_metrics(combined):
            self._sites.add(self._axes | metrics, metrics)


class Curve:
    """The rows of the evaluated rounds, or of all rounds if the server does not evaluate.

    Beyond `limit` rows, rounds are grouped into ranges of 2, 4, 8, ... A range keeps each metric's
    minimum, maximum and a NaN, so that a plot still shows every peak and gap.
    """

    def __init__(self, limit: int = 1000) -> None:
        self._limit, self._width = limit, 1  # the width is the number of rounds in a range
        self._metrics: tuple[str, ...] = ()
        self._rows: list[_Row] = []

    def add(self, row: _Row, metrics: Collection[str]) -> None:
        """Add the next round; `metrics` names the values that come from an evaluation."""
        if metrics and not self._metrics:  # drop the rounds before the first evaluation
            self._rows = []
            self._width = 1
        if metrics or not self._metrics:
            self._metrics = tuple(metrics)
            self._rows.append(row)
        if len(self._rows) > self._limit:
            self._downsample()
            while len(self._rows) > 0.75 * self._limit and self._width <= row["rounds"]:
                self._width *= 2
                self._downsample()

    def columns(self) -> dict[str, list[float | None]]:
        """The values by name, in round order; None marks a missing value."""
        rows = {row["rounds"]: row for row in self._rows}.values()  # the last one of a round counts
        names = dict.fromkeys(name for row in rows for name in row)
        columns = {name: [row.get(name, math.nan) for row in rows] for name in names}
        return {name: [None if math.isnan(x) else x for x in xs] for name, xs in columns.items()}

    def _downsample(self) -> None:
        rows = self._rows
        kept = {0, len(rows) - 1}
        for _, group in groupby(range(len(rows)), lambda i: rows[i]["rounds"] // self._width):
            indices = [*group]
            for name in self._metrics or ("update_norm",):
                values = {i: rows[i].get(name, math.nan) for i in indices}
                gaps = [i for i in indices if math.isnan(values[i])]
                ranked = sorted(values.keys() - gaps, key=values.__getitem__)
                kept.update(gaps[-1:], ranked[:1], ranked[-1:])
        self._rows = [rows[i] for i in sorted(kept)]


def _means(rounds: Sequence[ReplyMeasures]) -> ReplyMeasures:
    return {
        name: _mean_distances(lists) if name == "distance" else [*map(_mean, *lists)]
        for name in ("distance", "seconds")
        if (lists := [measures[name] for measures in rounds if name in measures])
    }


def _mean(*values: float | None) -> float | None:
    numbers = [value for value in values if value is not None]
    return sum(numbers) / len(numbers) if numbers else None


def _mean_distances(rounds: Sequence[Sequence[float | None]]) -> list[float | None]:
    """The mean distance of each device.

    Distances drift as training proceeds. The mean of a device that missed some rounds is therefore
    rescaled by the ratio of the typical distance in all rounds to that in its own rounds.
    """
    medians = [median([each for each in row if each is not None] or [0.0]) for row in rounds]
    typical = sum(medians) / len(medians)
    means = []
    for distances in zip(*rounds, strict=True):
        own = _mean(*(m for m, each in zip(medians, distances, strict=True) if each is not None))
        mean = _mean(*distances)
        means.append(mean * typical / own if mean and own else mean)
    return means
