"""Log runs and studies to an experiment tracker: TensorBoard, MLflow or Weights & Biases."""

import json
import logging
import math
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from select import select
from socket import socket
from typing import Any, Literal

from comlad.config.checks import require_packages
from comlad.config.saved import read_saved_tables
from comlad.errors import ComladError, ConfigError, Notice, log_notice
from comlad.rounds.evaluation import SITE_PREFIX
from comlad_cli.commands.mlflow_names import MlflowNames
from comlad_server.ledger.figures import medians
from comlad_server.ledger.ledger import TrafficSummary
from comlad_server.monitoring.side_process import SideProcess, run_side_process
from comlad_server.records.device_record import REPLY_KINDS
from comlad_server.records.metrics import site_metrics
from comlad_server.records.reader import RunReader, read_summary, translate_read_errors

logger = logging.getLogger(__name__)

# How long a tracker may take to store the last rounds.
_FLUSH_TIMEOUT_S = 30.0
_POLL_S = 0.5
# The number of batches that MLflow may have in transit before their results are checked.
_MAX_PENDING_BATCHES = 1000
# This suffix marks comlad's TensorBoard files, so that logging a run again replaces only those.
_EVENT_FILE_SUFFIX = ".comlad"

# Waits up to the given number of seconds; returns True if the run is over.
WaitForEnd = Callable[[float], bool]
# An open tracker is a pair: the location at which the run can be viewed, and a logging function.
# The function takes the number of completed rounds and the metrics.
Tracker = tuple[str, Callable[[int, dict[str, float]], object]]
Kind = Literal["tensorboard", "mlflow", "wandb"]


@dataclass(frozen=True, slots=True)
class TrackedRun:
    """The description of a run that a tracker stores with its metrics."""

    name: str
    parameters: dict[str, str | int | float | bool]
    directory: Path  # for TensorBoard's files
    started: float  # Unix time


def track(directories: Sequence[Path], kind: Kind, follow: bool = False) -> None:
    """Log runs, or all runs of studies, to an experiment tracker.

    Args:
        directories: The output directories of runs or studies.
        kind: The tracker.
        follow: Whether to keep logging new rounds until the run has ended and cannot be resumed.

    Raises:
        ConfigError: The tracker is not installed, or a directory has neither a run nor a study.
        ComladError: MLflow has not stored all metrics.
    """
    check_installed(kind, "--to")
    for directory in directories:
        if not any((directory / name).exists() for name in ("rounds.jsonl", "results.json")):
            raise ConfigError(f"{directory} contains neither a run nor a study", code="unreadable")

    for directory in directories:
        results = directory / "results.json"
        if results.exists():
            _track_study(results, kind)
        elif follow:
            track_run(directory, kind, _wait_for(directory))
        else:
            track_run(directory, kind, wait_for_end=lambda seconds: True)


def _track_study(file: Path, kind: Kind) -> None:
    with translate_read_errors(file):
        study = json.loads(file.read_text("utf-8"))
        runs = [_read_study_run(study["name"], run, file) for run in study["runs"]]
    for run, evaluations in runs:
        _log_to_tracker(kind, run, evaluations)


@contextmanager
def tracked(kind: Kind | None, directory: Path, hidden: bool) -> Iterator[Callable[[], None]]:
    """Log the run inside this block to a tracker, from a side process.

    Yields a function that starts the process on its first call. Call it only after the run's first
    event: until then, the directory may still contain an earlier run.
    """
    process: SideProcess | None = None

    def start() -> None:
        nonlocal process
        if kind is not None and process is None:
            process = SideProcess([__name__, kind, str(directory)], warn)

    def warn(reason: str) -> None:
        """Log why the tracker has failed.

        Warns:
            tracker-failed: The experiment tracker has failed, which does not affect the run.
                Fix: Export the run afterwards with `comlad track`.
        """
        text = f"--track {kind} failed ({reason}); log the run later with comlad track"
        log_notice(logger, Notice("tracker-failed", text))

    try:
        yield start
    finally:
        if process is not None:
            output = process.end(_FLUSH_TIMEOUT_S)
            if not hidden:
                print(output, end="")


def track_run(directory: Path, kind: Kind, wait_for_end: WaitForEnd) -> None:
    """Log the rounds of one run, including new rounds until `wait_for_end` returns True."""
    file = directory / "experiment.toml"
    parameters = dict(_flatten(read_saved_tables(directory)))
    run = TrackedRun(
        name=str(parameters["name"]),
        parameters=parameters,
        directory=directory,
        started=file.stat().st_mtime,
    )
    next(RunReader(directory).read(), None)  # fail before creating an empty run in the tracker
    _log_to_tracker(kind, run, _follow(RunReader(directory), wait_for_end))


def _log_to_tracker(kind: Kind, run: TrackedRun, rounds: Iterable[Mapping[str, float]]) -> None:
    with open_tracker(kind, run) as (location, log):
        print(f"{kind}: logging {run.name} to {location}", flush=True)
        for values in rounds:
            metrics = {
                _with_group_prefix(name): value
                for name, value in values.items()
                if name != "rounds"
            }
            log(int(values["rounds"]), metrics)


def _with_group_prefix(name: str) -> str:
    """Prefix a traffic or reply metric with the group under which trackers show it.

    TensorBoard expands only the first two groups. With these prefixes, those are accuracy and loss.
    """
    if name.endswith("_bytes") and not name.startswith(SITE_PREFIX):
        return f"traffic/{name}"
    return f"replies/{name}" if name in REPLY_KINDS else name


def _follow(run: RunReader, wait_for_end: WaitForEnd) -> Iterator[dict[str, float]]:
    """Yield the metrics of each round once, even if a resumed run repeats some rounds."""
    logged_rounds = 0
    seconds = 0.0
    is_over = False
    while not is_over:
        is_over = wait_for_end(_POLL_S)  # check before reading, so that no final round is missed
        for record in run.read():
            if record.round < logged_rounds:
                continue
            if record.sites:  # these metrics describe the model before the round
                yield {"rounds": logged_rounds, "seconds": seconds, **site_metrics(record.sites)}
            logged_rounds = record.round + 1
            seconds = run.totals.seconds
            yield run.totals.row(record)

    final = run.totals.sites
    if final and final["rounds"] == logged_rounds:
        yield {"rounds": logged_rounds, "seconds": seconds, **site_metrics(final["metrics"])}
    if logged_rounds:
        traffic = _traffic_results(run.totals.ledger.summary())
        yield {"rounds": logged_rounds, "seconds": seconds, **traffic}


def _traffic_results(traffic: TrafficSummary) -> dict[str, float]:
    """The median device's bytes per round, and the total of each purpose."""
    tables: dict[str, Mapping[str, Mapping[str, float]]] = {"per_round": medians(traffic.per_round)}
    for purpose, account in traffic.purposes.items():
        tables[purpose] = account.bytes

    results = {}
    for name, table in tables.items():
        for direction, layers in table.items():
            for layer, size in layers.items():
                results[f"{name}/{direction}_{layer}_bytes"] = size
    return results


def _wait_for(directory: Path) -> WaitForEnd:
    """Return a function that waits for the run in a directory to end.

    A stopped run does not count as ended if it has a checkpoint, because it may still be resumed.
    """
    from comlad_server.records.checkpoint_format import checkpoint_path

    is_stopped = False

    def wait(seconds: float) -> bool:
        nonlocal is_stopped
        summary = read_summary(directory)
        if summary is not None:
            rounds = summary.rounds
            can_resume = summary.stopped is not None and checkpoint_path(directory, rounds).exists()
            if not can_resume:
                return True
            if not is_stopped:
                reason = f"{summary.stopped}, after {rounds} rounds"
                print(f"{directory}: {reason}; waiting until it is resumed", flush=True)
        is_stopped = summary is not None
        time.sleep(seconds)
        return False

    return wait


def _read_study_run(
    study: str, run: Mapping[str, Any], file: Path
) -> tuple[TrackedRun, list[dict[str, float]]]:
    """Convert a run in results.json to its description and one row per evaluation.

    The rows use the same names as `Totals.row`.
    """
    name = ", ".join([*run["labels"].values(), f"seed {run['seed']}"])
    parameters = {"study": study, **run["labels"], "seed": run["seed"]}
    directory = file.parent / "tensorboard" / name.replace("/", "|")

    columns = {}
    for metric, values in run["metrics"].items():
        columns[metric] = [math.nan if value is None else value for value in values]
    columns.update(rounds=run["rounds"], up_message_bytes=run["uplink"], seconds=run["seconds"])
    rows = [dict(zip(columns, row, strict=True)) for row in zip(*columns.values(), strict=True)]

    started = file.stat().st_mtime
    return TrackedRun(name=name, parameters=parameters, directory=directory, started=started), rows


def _flatten(table: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yield the values of nested tables under dotted keys, with lists encoded as JSON."""
    for key, value in table.items():
        name = f"{prefix}{key}"
        if isinstance(value, Mapping):
            yield from _flatten(value, prefix=f"{name}.")
        elif isinstance(value, list):
            yield name, json.dumps(value)
        else:
            yield name, value


def check_installed(kind: Kind, option: str) -> None:
    """Raise ConfigError if the tracker's package is missing; the message names `option`."""
    package = "tensorboardX" if kind == "tensorboard" else kind
    require_packages(f"{option} {kind}", package, key=option)


def open_tracker(kind: Kind, run: TrackedRun) -> AbstractContextManager[Tracker]:
    """Start a run in a tracker. Leaving the context waits until everything is stored."""
    trackers = {"tensorboard": _tensorboard, "mlflow": _mlflow, "wandb": _wandb}
    return trackers[kind](run)


@contextmanager
def _tensorboard(run: TrackedRun) -> Iterator[Tracker]:
    from tensorboardX.event_file_writer import EventsWriter
    from tensorboardX.proto.event_pb2 import Event
    from tensorboardX.proto.summary_pb2 import Summary
    from tensorboardX.summary import hparams

    def log(rounds: int, values: dict[str, float]) -> None:
        timestamp = run.started + values["seconds"]  # so "relative" time is training time
        scalars = [Summary.Value(tag=name, simple_value=value) for name, value in values.items()]
        # One event for all values is several times faster than one add_scalar call per value.
        writer.write_event(Event(summary=Summary(value=scalars), step=rounds, wall_time=timestamp))
        writer.flush()

    for earlier in run.directory.glob(f"events.out.tfevents.*{_EVENT_FILE_SUFFIX}"):
        earlier.unlink()
    run.directory.mkdir(parents=True, exist_ok=True)
    # SummaryWriter would write in a thread, whose errors never reach the caller.
    writer = EventsWriter(str(run.directory.absolute() / "events"), _EVENT_FILE_SUFFIX)
    with closing(writer):
        # Write the hyperparameters directly, because add_hparams would start a second run. The
        # first summary is skipped: it fixes the parameter and metric names, which may differ
        # between runs. Without it, TensorBoard collects the names from all runs.
        for summary in hparams(run.parameters, {})[1:]:
            writer.write_event(Event(summary=summary, wall_time=run.started))
        yield str(run.directory), log


@contextmanager
def _mlflow(run: TrackedRun) -> Iterator[Tracker]:
    import mlflow

    def announce(name: str, new_name: str) -> None:
        print(f"mlflow: logging {name!r} as {new_name!r}", flush=True)

    metric_names = MlflowNames(announce)
    pending: list[Any] = []

    def log(rounds: int, values: dict[str, float]) -> None:
        # Asynchronous logging merges the rounds into few requests.
        metrics = metric_names.renamed(values)
        pending.append(mlflow.log_metrics(metrics, step=rounds, synchronous=False))
        if len(pending) >= _MAX_PENDING_BATCHES:
            _wait_for_batches(pending)

    mlflow_run = mlflow.start_run(run_name=run.name)
    status = "FAILED"
    try:
        mlflow.log_params(MlflowNames(announce).renamed(run.parameters), synchronous=True)
        yield f"run {mlflow_run.info.run_id} at {mlflow.get_tracking_uri()}", log
        _wait_for_batches(pending)
        status = "FINISHED"
    except KeyboardInterrupt:  # the usual end of --follow
        status = "KILLED"
        raise
    finally:
        mlflow.flush_async_logging()
        mlflow.end_run(status)


def _wait_for_batches(pending: list[Any]) -> None:
    """Empty a list of MLflow's operations. Unless they are awaited, MLflow only logs a failure."""
    try:
        while pending:
            pending.pop(0).wait()
    except Exception as error:
        reason = " ".join(str(error).split())
        fix = "check the tracking server, and run comlad track again"
        raise ComladError(f"MLflow has not stored all metrics ({reason}); {fix}") from error


@contextmanager
def _wandb(run: TrackedRun) -> Iterator[Tracker]:
    import wandb

    def log(rounds: int, values: dict[str, float]) -> None:
        wandb_run.log(values, step=rounds)

    wandb_run = wandb.init(name=run.name, config=run.parameters)
    try:
        yield wandb_run.url or wandb_run.dir, log
    finally:
        wandb_run.finish()


def _main(link: socket, kind: Kind, directory: str) -> None:
    """Log a run until the parent closes the socket."""

    def wait_for_parent(seconds: float) -> bool:
        readable, _, _ = select([link], [], [], seconds)
        return bool(readable)

    track_run(Path(directory), kind, wait_for_parent)


if __name__ == "__main__":
    run_side_process(_main, niceness=10)
