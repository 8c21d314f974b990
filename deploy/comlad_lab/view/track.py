"""Write the rounds of runs and studies to a tracker."""

import json
import logging
import math
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from select import select
from socket import socket
from typing import Any

from comlad.config import read_toml, unreadable
from comlad.errors import ConfigError
from comlad.runs import REPLY_KINDS, RunReader, read_summary
from comlad_lab.view.trackers import Kind, TrackedRun, check_installed, open_tracker
from comlad_server.side_process import SideProcess, run_beside

__all__ = ["track", "tracked"]

logger = logging.getLogger(__name__)

# How long a tracker may take to store the last rounds.
_PATIENCE_S = 30.0
_POLL_S = 0.5

# Trackers show names with the same beginning together, and TensorBoard opens the first two groups:
# accuracy and loss.
_GROUPS = dict.fromkeys(REPLY_KINDS, "replies")

# Waits for at most so many seconds; returns whether the run is over.
WaitForEnd = Callable[[float], bool]


def track(directories: Sequence[Path], kind: Kind, follow: bool = False) -> None:
    """Write runs to a tracker; of a study each run, with its labels as parameters.

    Args:
        directories: Of runs and studies.
        kind: The tracker.
        follow: Wait for further rounds of a run until it has ended, also while it is stopped and
            may be resumed.

    Raises:
        ConfigError: The tracker is not installed, or a directory has no results.
    """
    check_installed(kind, "--to")
    for directory in directories:
        if not any((directory / name).exists() for name in ("rounds.jsonl", "results.json")):
            raise ConfigError(f"{directory}: must be the directory of a run or of a study")
    for directory in directories:
        if (directory / "results.json").exists():
            for run, evaluations in _read_study(directory):
                _write(kind, run, evaluations)
        else:
            track_run(directory, kind, _wait_for(directory) if follow else _is_over)


@contextmanager
def tracked(
    kind: Kind | None, directory: Path, hidden: bool = False
) -> Iterator[Callable[[], None]]:
    """Write the run of this block to a tracker, in a side process that runs this module.

    Yields the function that starts the process, once. Call it at the events of the run: before the
    first, an earlier run's files may be there.

    Args:
        kind: The tracker; None: none.
        directory: The run's.
        hidden: Do not print where the run is shown.
    """
    process: SideProcess | None = None

    def start() -> None:
        nonlocal process
        if kind is not None and process is None:
            process = SideProcess([__name__, kind, str(directory)], warn)

    def warn(reason: str) -> None:
        again = f"comlad track {directory} --to {kind}"
        logger.warning("--track %s: failed (%s); %s writes the whole run", kind, reason, again)

    try:
        yield start
    finally:
        if process is not None:
            output = process.end(_PATIENCE_S)
            print("" if hidden else output, end="")


def track_run(directory: Path, kind: Kind, wait_for_end: WaitForEnd) -> None:
    """Write the rounds of a run to a tracker, also those that are added until it is over."""
    file = directory / "experiment.toml"
    parameters = dict(_flatten(read_toml(file)))
    run = TrackedRun(str(parameters["name"]), parameters, directory, file.stat().st_mtime)
    next(RunReader(directory).read(), None)  # no empty run in the tracker if it cannot be read
    _write(kind, run, _follow(RunReader(directory), wait_for_end))


def _write(kind: Kind, run: TrackedRun, rounds: Iterable[Mapping[str, float]]) -> None:
    tracker = open_tracker(kind, run)
    print(f"{kind}: {run.name} is in {tracker.location}", flush=True)
    try:
        for values in rounds:
            others = {_grouped(name): value for name, value in values.items() if name != "rounds"}
            tracker.log(int(values["rounds"]), others)
    finally:
        tracker.close()


def _grouped(name: str) -> str:
    group = "traffic" if name.endswith("_bytes") else _GROUPS.get(name)
    return name if group is None else f"{group}/{name}"


def _follow(run: RunReader, wait_for_end: WaitForEnd) -> Iterator[dict[str, float]]:
    """The numbers of each round, once: those that a resumed run repeats are left out."""
    closed, is_over = 0, False
    while not is_over:
        is_over = wait_for_end(_POLL_S)  # before reading, so that no last round is left out
        for record in run.read():
            if record.round >= closed:
                closed = record.round + 1
                yield run.totals.row(record)


def _is_over(seconds: float) -> bool:
    return True


def _wait_for(directory: Path) -> WaitForEnd:
    """Wait until a run has a summary, which it writes last, and cannot be resumed."""
    from comlad_server.checkpoints import has_checkpoint  # late, for the process beside a run

    is_stopped = False

    def has_ended() -> bool:
        nonlocal is_stopped
        if (summary := read_summary(directory)) is None:
            is_stopped = False
            return False
        if "stopped" not in summary or not has_checkpoint(directory, summary["rounds"]):
            return True
        if not is_stopped:
            reason = f"{summary['stopped']}, after {summary['rounds']} rounds"
            print(f"{directory}: {reason}; waiting until it is resumed", flush=True)
        is_stopped = True
        return False

    def wait(seconds: float) -> bool:
        if not has_ended():
            time.sleep(seconds)
        return has_ended()

    return wait


def _read_study(directory: Path) -> list[tuple[TrackedRun, list[dict[str, float]]]]:
    """Each run of a study, and its numbers at each evaluation by the names of `Totals.row`."""
    file = directory / "results.json"
    try:
        study = json.loads(file.read_text("utf-8"))
        return [
            (_run_of_study(study["name"], run, file), _evaluations(run)) for run in study["runs"]
        ]
    except (OSError, UnicodeDecodeError) as error:
        raise unreadable(file, error) from error
    except (KeyError, TypeError, ValueError) as error:
        raise ConfigError(f"{file}: not written by comlad study ({error!r})") from error


def _run_of_study(study: str, run: Mapping[str, Any], file: Path) -> TrackedRun:
    name = ", ".join([*run["labels"].values(), f"seed {run['seed']}"])
    return TrackedRun(
        name,
        {"study": study, **run["labels"], "seed": run["seed"]},
        file.parent / "tensorboard" / name.replace("/", "|"),
        file.stat().st_mtime,
    )


def _evaluations(run: Mapping[str, Any]) -> list[dict[str, float]]:
    columns = {
        "rounds": run["rounds"],
        **run["metrics"],
        "up_message_bytes": run["uplink"],
        "seconds": run["seconds"],
    }
    return [
        {
            name: math.nan if value is None else value
            for name, value in zip(columns, row, strict=True)
        }
        for row in zip(*columns.values(), strict=True)
    ]


def _flatten(table: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """The keys of nested tables as `coding.load`; lists as text."""
    for key, value in table.items():
        if isinstance(value, Mapping):
            yield from _flatten(value, f"{prefix}{key}.")
        else:
            yield f"{prefix}{key}", json.dumps(value) if isinstance(value, list) else value


def _main(link: socket, kind: Kind, directory: str) -> None:
    """Track a run until the socket ends."""
    track_run(Path(directory), kind, lambda seconds: any(select([link], [], [], seconds)))


if __name__ == "__main__":
    run_beside(_main, niceness=10)
