"""Adapters for TensorBoard, MLflow and Weights & Biases."""

import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from typing import Literal, Protocol

from comlad.errors import ConfigError

__all__ = ["Kind", "TrackedRun", "check_installed", "open_tracker"]

Kind = Literal["tensorboard", "mlflow", "wandb"]

# Marks our event files, so that logging a run again replaces only those.
_SUFFIX = ".comlad"


@dataclass(frozen=True, slots=True)
class TrackedRun:
    """The metadata of a run. TensorBoard writes to `directory`; `started` is a Unix time."""

    name: str
    parameters: Mapping[str, str | int | float | bool]
    directory: Path
    started: float


class Tracker(Protocol):
    """An open run in a tracker; `location` says where to view it."""

    location: str

    def log(self, rounds: int, values: Mapping[str, float]) -> None:
        """Log the values after this many rounds; they include the elapsed `seconds`."""

    def close(self) -> None:
        """Wait until everything is stored."""


def check_installed(kind: Kind, option: str) -> None:
    """Raise ConfigError if the tracker's package is not installed."""
    package = "tensorboardX" if kind == "tensorboard" else kind
    if find_spec(package) is None:
        message = f"{option} {kind} requires {package}; install it with: pip install {package}"
        raise ConfigError(message, key=option, code="not-installed")


def open_tracker(kind: Kind, run: TrackedRun) -> Tracker:
    trackers: dict[Kind, Callable[[TrackedRun], Tracker]]
    trackers = {"tensorboard": _TensorBoard, "mlflow": _MLflow, "wandb": _WandB}
    return trackers[kind](run)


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


class _TensorBoard:
    def __init__(self, run: TrackedRun) -> None:
        with _hidden("torch"):  # tensorboardX would spend 1.6 s and 219 MB on it for one type
            from tensorboardX import SummaryWriter
            from tensorboardX.proto.summary_pb2 import Summary
            from tensorboardX.summary import hparams

        for earlier in run.directory.glob(f"events.out.tfevents.*{_SUFFIX}"):
            earlier.unlink()
        self.location = str(run.directory)
        self._started, self._summary = run.started, Summary
        self._writer = SummaryWriter(self.location, flush_secs=5, filename_suffix=_SUFFIX)
        # add_hparams would start a second run. Omitting the first summary makes TensorBoard collect
        # parameter and metric names from all runs, which may differ.
        _, *session = hparams(dict(run.parameters), {})
        for summary in session:
            self._writer.file_writer.add_summary(summary)

    def log(self, rounds: int, values: Mapping[str, float]) -> None:
        time = self._started + values["seconds"]  # so "relative" time is training time
        scalars = [self._summary.Value(tag=name, simple_value=of) for name, of in values.items()]
        # One event for all values is several times faster than one add_scalar call per value.
        self._writer.file_writer.add_summary(self._summary(value=scalars), rounds, time)

    def close(self) -> None:
        self._writer.close()


class _MLflow:
    def __init__(self, run: TrackedRun) -> None:
        import mlflow

        self._mlflow = mlflow
        started = mlflow.start_run(run_name=run.name)
        self.location = f"run {started.info.run_id} at {mlflow.get_tracking_uri()}"
        mlflow.log_params(dict(run.parameters))

    def log(self, rounds: int, values: Mapping[str, float]) -> None:
        # Asynchronous logging sends the metrics in batches.
        self._mlflow.log_metrics(dict(values), step=rounds, synchronous=False)

    def close(self) -> None:
        self._mlflow.flush_async_logging()
        self._mlflow.end_run()


class _WandB:
    def __init__(self, run: TrackedRun) -> None:
        import wandb

        self._run = wandb.init(name=run.name, config=dict(run.parameters))
        self.location = self._run.url or self._run.dir

    def log(self, rounds: int, values: Mapping[str, float]) -> None:
        self._run.log(dict(values), step=rounds)

    def close(self) -> None:
        self._run.finish()
