"""Compare a run with its baselines: runs of the same experiment with different methods.

The demos list the baselines' directories in the run's baselines.json. That file has no results.
They are read from each baseline's own summary, so a baseline appears as soon as it has ended.
"""

import json
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from msgspec import Struct

from comlad.errors import ConfigError
from comlad.rounds.evaluation import SITE_PREFIX
from comlad.system.files import write_file
from comlad_server.monitoring.dashboard.method import method_name
from comlad_server.records.json_values import from_json_values, to_json_values
from comlad_server.records.metric_names import format_score
from comlad_server.records.metrics import Metrics
from comlad_server.records.outcome import Saving
from comlad_server.records.reader import RunReader, read_summary
from comlad_server.records.status import RunState, RunStatus
from comlad_server.records.verdict import Verdict
from comlad_server.storage.run_file import read_startup_report

BASELINES_FILE = "baselines.json"

_MAIN_METRICS = ("accuracy", "perplexity", "held_out_loss", "loss")
_BYTES_NOTE = (
    "The payload is the median device's per round, up plus down, without setup. The saving "
    "compares it with uncompressed float32."
)


class Baseline(Struct, frozen=True):
    label: str
    path: str  # its output directory, relative to that of the run
    is_undefended: bool = False


class Baselines(Struct, frozen=True):
    """The contents of baselines.json."""

    runs: list[Baseline] = []
    note: str = ""  # sentences that say how the runs are obtained
    own_label: str = ""  # of the run itself (default: the name of its method)

    def write(self, directory: Path) -> None:
        write_file(directory / BASELINES_FILE, json.dumps(to_json_values(self), indent=2) + "\n")

    @classmethod
    def read(cls, directory: Path) -> Baselines:
        """The baselines of the run in a directory; empty if it has no valid list."""
        with suppress(OSError, ValueError):
            return from_json_values(json.loads((directory / BASELINES_FILE).read_bytes()), cls)
        return cls()


class MethodResult(Struct, frozen=True):
    """One row of a comparison. A number is None if it is unknown."""

    label: str
    path: str  # as in `Baseline`; the page finds the row's curve by it
    score: float | None  # the value of the comparison's metric; None after a failure
    score_text: str  # the formatted score, or the kind of failure
    round_bytes: float | None  # the median device's payload in both directions
    saving: float | None
    is_undefended: bool = False


class Comparison(Struct, frozen=True):
    """The results of a run, in the first row, and of its baselines that have ended."""

    metric: str
    rows: list[MethodResult]
    note: str


def compare_with_baselines(run: RunReader, status: RunStatus) -> Comparison | None:
    """Compare a run whose rounds have been read; None if no baseline has ended."""
    baselines = Baselines.read(run.directory)
    metric = main_metric(status.metrics)
    if metric is None:
        return None

    rows = []
    for baseline in baselines.runs:
        with suppress(ConfigError):  # a damaged baseline must not hide the run
            if row := _read_result(baseline, run, metric):
                rows.append(row)
    if not rows:
        return None

    label = f"this run: {baselines.own_label or method_name(run.directory, run.experiment)}"
    if status.state not in (RunState.FINISHED, RunState.FAILED):
        label += ", so far"
    saving = Saving.of(run.totals.ledger.summary(), read_startup_report(run.directory).parameters)
    own_row = _result(Baseline(label, "."), metric, status.metrics, status.verdict, saving)
    return Comparison(metric, [own_row, *rows], note=f"{baselines.note} {_BYTES_NOTE}")


def main_metric(metrics: Metrics) -> str | None:
    """The metric that sums up a model. The server's metrics take precedence over the devices'."""
    candidates = [*_MAIN_METRICS, *(SITE_PREFIX + name for name in _MAIN_METRICS), *metrics]
    return next((name for name in candidates if name in metrics), None)


def _read_result(baseline: Baseline, run: RunReader, metric: str) -> MethodResult | None:
    directory = run.directory / baseline.path
    summary = read_summary(directory)
    if summary is None or not summary.has_judged_model:
        return None
    if _conditions(summary.experiment) != _conditions(run.experiment):
        return None  # one of the runs has been extended or overwritten

    saving = Saving.of(summary.traffic, read_startup_report(directory).parameters)
    return _result(baseline, metric, summary.final_metrics(), summary.verdict, saving)


def _conditions(experiment: Mapping[str, Any]) -> list[object]:
    """The settings that a run must share with its baselines. No method changes them."""
    return [
        experiment["seed"],
        experiment["rounds"],
        experiment["devices"]["count"],
        experiment["devices"].get("byzantine"),
        experiment["problem"]["kind"],
        experiment["problem"].get("data"),
        experiment.get("attack", {}).get("kind"),
    ]


def _result(
    run: Baseline, metric: str, metrics: Metrics, verdict: Verdict | None, saving: Saving | None
) -> MethodResult:
    score = metrics.get(metric)
    text = format_score(metric, score)
    if verdict is not None and verdict.exit_status:
        score = None
        text = verdict.kind
    return MethodResult(
        label=run.label,
        path=run.path,
        score=score,
        score_text=text,
        round_bytes=None if saving is None else saving.up + saving.down,
        saving=None if saving is None else saving.factor,
        is_undefended=run.is_undefended,
    )
