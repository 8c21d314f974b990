"""The contents of the page for one run: its status, a thinned curve, and mean distances."""

import os
from collections import deque
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import median
from typing import Any

from comlad.config import read_fields
from comlad.experiment import Devices, byzantine_devices
from comlad.runs import ReplyMeasures, RoundRecord, RunReader, reading
from comlad_server.dashboard._curve import Curve

_MEAN_ROUNDS = 10


def find_runs(root: Path, depth: int) -> list[Path]:
    """The directories of all runs at and below a directory, in the order of their names.

    Args:
        root: The directory.
        depth: The largest number of directories below each other.
    """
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
    """Follows a run, and keeps as much as a page shows.

    Args:
        directory: The run's.
    """

    def __init__(self, directory: Path) -> None:
        self._run = RunReader(directory)
        self._clear()

    def view(self, status: Mapping[str, Any] | None = None) -> dict[str, Any]:
        """The contents of the page, as a JSON object.

        Its keys: `experiment`, as in experiment.toml; `byzantine`, the ids of the devices that are
        configured as Byzantine, or None if they are redrawn in every round; `status`; `curve`,
        lists of equal length with the numbers of `Totals.row` after evaluated rounds, or, if the
        server has no samples, with the medians of what devices claim; and `replies`, as in
        rounds.jsonl, but means over the last 10 rounds that have them, since one round is mostly
        noise. If the Byzantine devices are redrawn, they are of the last one.

        Args:
            status: That of the server, as `comlad watch --json` prints it; None: that of the files.

        Raises:
            ConfigError: The files are missing or not written by a run.
        """
        run = self._run
        with reading(run.directory):
            for record in run.read():
                self._add(record)
            if not run.totals.rounds:
                self._clear()
            # Not the whole experiment, whose other parts may need PyTorch.
            devices, seed = read_fields(Devices, run.experiment["devices"]), run.experiment["seed"]
            return {
                "experiment": run.experiment,
                "byzantine": None if devices.redraw else sorted(byzantine_devices(devices, seed)),
                "status": status or run.status().to_json(),
                "curve": (self._evaluated if run.totals.metrics else self._claimed).columns(),
                "replies": _means([*self._replies][-1:] if devices.redraw else self._replies),
            }

    def _clear(self) -> None:
        self._evaluated, self._claimed = Curve(), Curve()
        self._replies = deque[ReplyMeasures](maxlen=_MEAN_ROUNDS)

    def _add(self, record: RoundRecord) -> None:
        if record.round == 0:
            self._clear()
        totals = self._run.totals
        if record.metrics:
            self._evaluated.add(totals.row(record), record.metrics)
        elif not totals.metrics:
            claims = _medians(totals.claimed) if record.claimed else {}
            self._claimed.add(totals.row(record) | claims, claims)
        if record.replies:
            self._replies.append(record.replies)


def _medians(claims: Sequence[Mapping[str, Any]]) -> dict[str, float]:
    """The median of each claimed metric, so that a few devices cannot make it up."""
    return {
        f"median_claimed_{name}": median(values)
        for name in ("loss", "accuracy")
        if (values := [claim[name] for claim in claims if claim.get(name) is not None])
    }


def _means(rounds: Sequence[ReplyMeasures]) -> ReplyMeasures:
    """The mean measurements of each device in these rounds."""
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

    All distances change as the model does. If a device was not measured in some of the rounds, its
    mean is multiplied by the typical distance in all rounds over that in its own ones.
    """
    medians = [median([each for each in of if each is not None] or [0.0]) for of in rounds]
    typical = sum(medians) / len(medians)
    means = []
    for distances in zip(*rounds, strict=True):
        own = _mean(*(of for of, each in zip(medians, distances, strict=True) if each is not None))
        mean = _mean(*distances)
        means.append(mean * typical / own if mean and own else mean)
    return means
