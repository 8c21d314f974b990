"""TensorBoard, MLflow and Weights & Biases: how a run is written to each."""

import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from typing import Literal, Protocol

from comlad.config import invalid

__all__ = ["Kind", "TrackedRun", "check_installed", "open_tracker"]

Kind = Literal["tensorboard", "mlflow", "wandb"]

# At the end of the names of our event files, which a later call replaces.
_SUFFIX = ".comlad"


@dataclass(frozen=True, slots=True)
class TrackedRun:
    """What a tracker shows of a run besides its rounds.

    Args:
        name: The name.
        parameters: Of its experiment, by name.
        directory: Where the file for TensorBoard is written.
        started: Unix time.
    """

    name: str
    parameters: Mapping[str, str | int | float | bool]
    directory: Path
    started: float


class Tracker(Protocol):
    """A run in a tracker; `location` tells where it is shown."""

    location: str

    def log(self, rounds: int, values: Mapping[str, float]) -> None:
        """Add numbers by name after so many rounds, with `seconds` since the start among them."""

    def close(self) -> None:
        """Wait until everything is stored."""


def check_installed(kind: Kind, option: str) -> None:
    """Raise ConfigError unless the package of the tracker that an option names is installed."""
    package = "tensorboardX" if kind == "tensorboard" else kind
    if find_spec(package) is None:
        requirement = f"needs {package}, which is not installed: pip install {package}"
        raise invalid(option, kind, requirement)


def open_tracker(kind: Kind, run: TrackedRun) -> Tracker:
    """Start a run in a tracker."""
    match kind:
        case "tensorboard":
            return _TensorBoard(run)
        case "mlflow":
            return _MLflow(run)
        case "wandb":
            return _WandB(run)


@contextmanager
def _hidden(module: str) -> Iterator[None]:
    """Let an optional import of the module fail, unless it is imported already."""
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
        with _hidden("torch"):  # imported for one type only: 1.6 s and 219 MB
            from tensorboardX import SummaryWriter
            from tensorboardX.proto.summary_pb2 import Summary
            from tensorboardX.summary import hparams

        for earlier in run.directory.glob(f"events.out.tfevents.*{_SUFFIX}"):
            earlier.unlink()
        self.location = str(run.directory)
        self._started, self._summary = run.started, Summary
        self._writer = SummaryWriter(self.location, flush_secs=5, filename_suffix=_SUFFIX)
        # Not add_hparams, which starts a second run. Without the first of the three, TensorBoard
        # collects the parameters and metrics of all runs, which may differ.
        _, *session = hparams(dict(run.parameters), {})
        for summary in session:
            self._writer.file_writer.add_summary(summary)

    def log(self, rounds: int, values: Mapping[str, float]) -> None:
        time = self._started + values["seconds"]  # TensorBoard's "relative" is then the run's time
        scalars = [self._summary.Value(tag=name, simple_value=of) for name, of in values.items()]
        # All in one event: add_scalar, once for each, takes several times as long.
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
        # Asynchronously, since it sends many at once then.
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
