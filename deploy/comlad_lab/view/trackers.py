"""Adapters for TensorBoard, MLflow and Weights & Biases."""

import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from typing import Literal

from comlad.errors import ConfigError

Kind = Literal["tensorboard", "mlflow", "wandb"]

# Marks our event files, so that logging a run again replaces only those.
_SUFFIX = ".comlad"


@dataclass(frozen=True, slots=True)
class TrackedRun:
    """The metadata of a run. TensorBoard writes to `directory`; `started` is a Unix time."""

    name: str
    parameters: dict[str, str | int | float | bool]
    directory: Path
    started: float


# Where the run can be viewed, and a function that logs the values after a number of rounds.
Tracker = tuple[str, Callable[[int, dict[str, float]], object]]


def check_installed(kind: Kind, option: str) -> None:
    """Raise ConfigError if the tracker's package is not installed."""
    package = "tensorboardX" if kind == "tensorboard" else kind
    if find_spec(package) is None:
        message = f"{option} {kind} requires {package}; run pip install {package}"
        raise ConfigError(message, key=option, code="not-installed")


def open_tracker(kind: Kind, run: TrackedRun) -> AbstractContextManager[Tracker]:
    """Start a run in a tracker. Leaving the context waits until everything is stored."""
    return {"tensorboard": _tensorboard, "mlflow": _mlflow, "wandb": _wandb}[kind](run)


@contextmanager
def _hidden(module: str) -> Iterator[None]:
    """Make imports of the module fail, unless it is already imported."""
    if module in sys.modules:
        yield
        return
    sys.modules[module] = None  # type: ignore[assignment]
    try:
        yield
    finally:
        del sys.modules[module]


@contextmanager
def _tensorboard(run: TrackedRun) -> Iterator[Tracker]:
    with _hidden("torch"):  # tensorboardX would spend 1.6 s and 219 MB on it for one type
        from tensorboardX import SummaryWriter
        from tensorboardX.proto.summary_pb2 import Summary
        from tensorboardX.summary import hparams

    def log(rounds: int, values: dict[str, float]) -> None:
        time = run.started + values["seconds"]  # so "relative" time is training time
        scalars = [Summary.Value(tag=name, simple_value=value) for name, value in values.items()]
        # One event for all values is several times faster than one add_scalar call per value.
        writer.file_writer.add_summary(Summary(value=scalars), rounds, time)

    for earlier in run.directory.glob(f"events.out.tfevents.*{_SUFFIX}"):
        earlier.unlink()
    with SummaryWriter(str(run.directory), flush_secs=5, filename_suffix=_SUFFIX) as writer:
        # add_hparams would start a second run. Omitting the first summary makes TensorBoard collect
        # parameter and metric names from all runs, which may differ.
        for summary in hparams(run.parameters, {})[1:]:
            writer.file_writer.add_summary(summary)
        yield str(run.directory), log


@contextmanager
def _mlflow(run: TrackedRun) -> Iterator[Tracker]:
    import mlflow

    started = mlflow.start_run(run_name=run.name)
    mlflow.log_params(run.parameters)
    location = f"run {started.info.run_id} at {mlflow.get_tracking_uri()}"
    try:  # asynchronous logging sends the metrics in batches
        yield location, lambda t, values: mlflow.log_metrics(values, step=t, synchronous=False)
    finally:
        mlflow.flush_async_logging()
        mlflow.end_run()


@contextmanager
def _wandb(run: TrackedRun) -> Iterator[Tracker]:
    import wandb

    started = wandb.init(name=run.name, config=run.parameters)
    try:
        yield started.url or started.dir, lambda t, values: started.log(values, step=t)
    finally:
        started.finish()
