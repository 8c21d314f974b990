"""The result of one run of a study, and the cache of finished runs."""

import json
import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, fields, replace
from hashlib import file_digest, sha256
from inspect import getfile
from os.path import isfile
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from comlad.config import (
    DEVICE_ID,
    import_root,
    is_reference,
    loaded_function,
    source_digests,
    without_directories,
)
from comlad.coordinator import Devices
from comlad.datasets import source_files
from comlad.errors import ConfigError, describe_exception
from comlad.experiment import Experiment, read_start, write_experiment
from comlad.files import write_file
from comlad.problems import Pretrained
from comlad.runs import (
    Bytes,
    Metrics,
    RoundRecord,
    RunReader,
    Totals,
    finite,
    metrics_from_json,
    model_sha256,
    reading,
    site_metrics,
)
from comlad_lab.text import devices_in_a_round

# Increase this whenever the same experiment gives different results than before.
_VERSION = 7


class CurvePoint(NamedTuple):
    """One evaluation of the model; the other fields are totals since the start of the run."""

    rounds: int
    metrics: Metrics
    uplink: int = 0  # message bytes of all devices
    seconds: float = 0.0
    traffic: int = 0  # bytes in both directions


@dataclass(frozen=True, slots=True)
class RunResult:
    """The metrics, traffic and time of a run; the curves have one entry per evaluation."""

    rounds: Sequence[int] = ()  # completed at each evaluation, starting at 0
    metrics: Mapping[str, Sequence[float]] = field(default_factory=dict)  # NaN: missing or infinite
    uplink: Sequence[int] = ()  # cumulative message bytes of all devices
    seconds: Sequence[float] = ()  # cumulative, without evaluations
    bytes: Bytes = field(default_factory=dict)  # the totals by direction and layer
    overhead: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)  # as in summary.json
    devices: int = 0  # per round
    # The payload bits per round, device and parameter, and their lower bound or NaN.
    bits: Sequence[float] = ()
    model_sha256: str = ""
    skipped: int = 0  # rounds without a step
    failure: str | None = None  # why the run ended early or did not start
    warnings: Sequence[str] = field(default_factory=list)
    caught: Sequence[Sequence[int]] = field(default_factory=list)  # (device, round) of exclusions
    added_rounds: int = 0  # by rollbacks and late failed audits
    subset_gradients: int = 0  # computed on devices and server; counted only with audits
    traffic: Sequence[int] = ()  # cumulative bytes in both directions, at the outermost layer
    round_seconds: Mapping[str, float] = field(default_factory=dict)  # by part, on emulated links
    is_distorted: bool = False  # the link emulator could not keep up
    is_simulated: bool = False  # `seconds` are simulated rather than measured
    closed: int = 0  # the rounds that `bytes` covers; 0 means those of the last evaluation
    versions: Mapping[str, str] = field(default_factory=dict)  # as in summary.json

    @classmethod
    def of_curve(cls, points: Sequence[CurvePoint], **others: Any) -> "RunResult":
        """Build a result from its evaluations; `others` sets the remaining fields."""
        # The last evaluation determines the order of the metrics.
        names = dict.fromkeys(name for point in reversed(points) for name in point.metrics)
        metrics = {name: [_number(point.metrics.get(name)) for point in points] for name in names}
        return cls(
            rounds=[point.rounds for point in points],
            metrics=metrics,
            uplink=[point.uplink for point in points],
            seconds=[point.seconds for point in points],
            traffic=[point.traffic for point in points],
            **others,
        )

    @property
    def has_begun(self) -> bool:
        """False if the run failed before its first evaluation."""
        return bool(self.rounds)

    @property
    def is_reusable(self) -> bool:
        """False if the run is repeated when the study is started again."""
        return self.has_begun and not self.is_distorted

    @property
    def final(self) -> Mapping[str, float]:
        """The metrics at the last evaluation."""
        return {name: values[-1] for name, values in self.metrics.items()}

    @property
    def totals(self) -> Mapping[str, float]:
        """The totals of the whole run, by their column name in results.csv."""
        sent, bound = self.bits or (math.nan, math.nan)
        return {
            "uplink_bytes": self.uplink[-1] if self.uplink else 0,
            "seconds": self.seconds[-1] if self.seconds else 0.0,
            "skipped_rounds": self.skipped,
            "payload_bits": sent,
            "payload_bits_bound": bound,
            "saving": 32 / sent if sent else math.nan,  # compared with float32, as in the papers
        }

    def values(self, metric: str, start: float = 0.0, end: float = 1.0) -> NDArray[np.float64]:
        """A metric after the fraction `start` of the rounds, up to and including `end`.

        Non-finite values become infinity.
        """
        curve = np.nan_to_num(np.array(self.metrics[metric], float), nan=math.inf)
        rounds = np.array(self.rounds)
        last = rounds[-1]
        return np.extract((rounds > start * last) & (rounds <= end * last), curve)

    def per_round(self, count: float | None) -> float:
        """A total of the run, per round and device; NaN if it was not counted."""
        rounds = self.closed or self.rounds[-1]
        return math.nan if count is None else count / (rounds * self.devices)

    def axis(self, name: str) -> Sequence[float]:
        """The "rounds", uplink "bytes", two-way "traffic" or "seconds" at each evaluation."""
        axes: dict[str, Sequence[float]] = {
            "rounds": self.rounds,
            "bytes": self.uplink,
            "traffic": self.traffic,
            "seconds": self.seconds,
        }
        return axes[name]

    def value(self, metric: str, axis: str = "rounds", limit: float = math.inf) -> float:
        """A metric at the end, or interpolated where the rounds, bytes or seconds reach a limit.

        Also accepts "uplink_bytes" and "seconds". NaN if the run failed or lacks the metric.
        A limit on the rounds does not count the `added_rounds`, which repair the model.
        """
        curves = {"uplink_bytes": self.uplink, "seconds": self.seconds, **self.metrics}
        values = curves.get(metric, ())
        if self.failure is not None or not values:
            return math.nan

        if axis == "rounds":
            limit += self.added_rounds
        return float(np.interp(limit, self.axis(axis), values))

    def reached(self, metric: str, target: float, axis: str, largest: bool) -> float:
        """The rounds, bytes or seconds until a metric reaches a target; NaN if it never does.

        Args:
            largest: Whether the metric must rise to the target, rather than fall to it.
        """
        for value, cost in zip(self.metrics.get(metric, ()), self.axis(axis), strict=False):
            is_reached = value >= target if largest else value <= target
            if is_reached:
                return cost
        return math.nan

    def until(self, rounds: float) -> "RunResult":
        """The curves up to a number of rounds. The other fields still describe the whole run."""
        count = sum(completed <= rounds for completed in self.rounds)
        continues_later = count < len(self.rounds)
        return replace(
            self,
            failure=None if continues_later else self.failure,
            rounds=self.rounds[:count],
            metrics={name: values[:count] for name, values in self.metrics.items()},
            uplink=self.uplink[:count],
            seconds=self.seconds[:count],
            traffic=self.traffic[:count],
        )


Measure = str | Callable[[RunResult], float]


def measure(value: Measure, run: RunResult) -> float:
    """Measure a run by a column of results.csv, a function, or a loaded "FILE.py:FUNCTION".

    The result is infinite if the run diverged, and NaN if it failed for a different reason.
    """
    if run.failure is not None:
        losses = run.metrics.get("loss", ())
        has_diverged = bool(losses) and math.isnan(losses[-1])
        return math.inf if has_diverged else math.nan

    if not isinstance(value, str):
        return float(value(run))
    if not is_reference(value):
        return run.totals[value] if value in run.totals else run.value(value)
    try:
        return float(loaded_function(value)(run))
    except Exception as error:
        raise ConfigError(f"{value} failed: {describe_exception(error)}", code="failed") from error


def load_result(file: Path) -> RunResult | None:
    """Read a run from the cache; None if its file is missing or incomplete."""
    with suppress(OSError, ValueError, TypeError, KeyError):
        table = json.loads(file.read_text("utf-8"))["result"]
        for name, values in table["metrics"].items():
            table["metrics"][name] = [_number(value) for value in values]
        table["bits"] = [_number(value) for value in table["bits"]]
        return RunResult(**table)
    return None


def save_result(file: Path, experiment: Mapping[str, Any], result: RunResult) -> None:
    """Write a run to the cache atomically, since several processes may share the directory."""
    write_file(file, json.dumps({"experiment": experiment, "result": to_json(result)}) + "\n")


def sha256_of(path: Path) -> str:
    """The digest of a file; empty if it is unreadable, in which case the run reports the error."""
    with suppress(OSError), path.open("rb") as file:
        return file_digest(file, "sha256").hexdigest()
    return ""


def result_key(
    experiment: Experiment,
    engine: str,
    data: str | None = None,
    *,
    digest_of: Callable[[Path], str] = sha256_of,
    simulator: object = None,
    report: bool = False,
) -> str:
    """The cache key of a run: a digest of every setting and file that determines its result.

    Args:
        data: The source of the devices' local data, if the study sets one.
        digest_of: Hashes a file; a caching version saves time when runs share their data.
        simulator: The variant's custom `Simulator`, if any.
        report: The study's key `report`.
    """
    if isinstance(experiment.problem, Pretrained):  # include the digest of the model's files
        experiment = replace(experiment, problem=experiment.problem.pinned())
    tables = write_experiment(experiment)
    del tables["name"]
    if experiment.start_from is not None:
        tables["start_from"] = model_sha256(read_start(experiment.start_from))
    tables["devices"].pop("directory", None)
    tables, digests = without_directories(tables)  # the directory of a study may be moved

    files = {name: digest.hex() for name, digest in digests.items()}
    content = {"version": _VERSION, "engine": engine, "experiment": tables, "files": files}
    if experiment.network is not None:
        content["traces"] = [digest_of(path) for path in experiment.network.trace_files()]
        if content["traces"]:  # results from when all devices shared one position are outdated
            content["trace_positions"] = "per device"
    if experiment.devices.command is not None:
        content["scripts"] = [digest_of(path) for path in _script_files(experiment.devices)]
    if simulator is not None:
        sources = source_digests(Path(getfile(type(simulator))))
        content["simulator"] = repr(simulator)
        content["simulator_files"] = {name: digest.hex() for name, digest in sources.items()}
    if report:
        content["report"] = True
    if data is not None:
        content["data"] = data
    data_files = _data_files(tables["problem"], data, experiment.devices.count)
    if data_files:
        content["data_files"] = [digest_of(path) for path in data_files]

    return sha256(json.dumps(content, sort_keys=True).encode()).hexdigest()[:20]


def _script_files(devices: Devices) -> list[Path]:
    """The files that [devices] command names, the scripts next to them, and their imports."""
    directory = Path(devices.directory or "")
    candidates = [directory / word for word in devices.command or ()]
    files = {path for path in candidates if isfile(path)}

    scripts = {path for path in (*files, *directory.glob("*.py")) if path.suffix == ".py"}
    for script in scripts:
        files.update(import_root(script) / name for name in source_digests(script))
    return sorted(files)


def _data_files(problem: Mapping[str, Any], data: str | None, devices: int) -> list[Path]:
    """The data files that a run reads, on the server and on all devices."""
    sources = []
    for key in ("data", "test", "arrays", "initial"):
        source = problem.get(key)
        if isinstance(source, str) and source != "devices" and not is_reference(source):
            sources.append(source)
    if data is not None:
        sources.append(data)

    files: list[Path] = []
    for source in sources:
        if DEVICE_ID in source:
            for device in range(devices):
                files += source_files(source.replace(DEVICE_ID, str(device)))
        else:
            files += source_files(source)
    return files


class Evaluations:
    """Collects a run's curve: the server's evaluations, or the sites' if the server has none."""

    def __init__(self) -> None:
        self._latest = CurvePoint(rounds=0, metrics={})
        self._server_points: list[CurvePoint] = []
        self._site_points: dict[int, CurvePoint] = {}  # by the number of completed rounds

    def add(self, record: RoundRecord, totals: Totals) -> None:
        """Add a round that `totals` already includes."""
        self._add_sites(record.sites)  # they describe the model before the round

        traffic = sum(_outermost_bytes(layers) for layers in totals.bytes.values())
        seconds = totals.seconds if totals.simulated_seconds is None else totals.simulated_seconds
        self._latest = CurvePoint(
            rounds=totals.rounds,
            metrics=totals.metrics,
            uplink=totals.bytes["up"]["message"],
            seconds=seconds,
            traffic=traffic,
        )
        if record.metrics:
            self._server_points.append(self._latest)

    def result(self, summary: Mapping[str, Any]) -> RunResult:
        """The result of the run, given the contents of its summary.json."""
        sites = summary.get("sites")
        if sites and sites["rounds"] == self._latest.rounds:
            self._add_sites(sites["metrics"])

        network = summary.get("network", {})
        audit = summary.get("audit", {})
        weight_warnings = summary.get("weights", {}).get("warnings", ())
        exclusions = [catch for catch in audit.get("caught", ()) if catch["out"]]
        return RunResult.of_curve(
            self._curve(metrics_from_json(summary["initial"])),
            bytes=summary["bytes"],
            overhead=summary.get("overhead", {}),
            devices=devices_in_a_round(summary),
            model_sha256=summary["model_sha256"],
            skipped=summary.get("skipped", {"rounds": 0})["rounds"],
            failure=summary.get("stopped"),
            warnings=[*weight_warnings, *summary.get("warnings", ())],
            caught=[[catch["device"], catch["round"]] for catch in exclusions],
            added_rounds=max(summary["rounds"] - summary["experiment"]["rounds"], 0),
            subset_gradients=sum(audit.get("subset_gradients", {}).values()),
            round_seconds=network.get("round_seconds", {}),
            is_distorted=network.get("is_distorted", False),
            is_simulated="simulated_seconds" in summary,
            closed=summary["rounds"],
            versions=summary["versions"],
        )

    def _add_sites(self, combined: Mapping[str, float]) -> None:
        if combined:
            point = self._latest._replace(metrics=site_metrics(combined))
            self._site_points[point.rounds] = point

    def _curve(self, initial: Metrics) -> list[CurvePoint]:
        """All points from round 0 on, each with the site metrics of its round."""
        points = self._server_points
        if not points:
            points = [point for point in self._site_points.values() if point.rounds > 0]

        curve = []
        for point in (CurvePoint(rounds=0, metrics=initial), *points):
            metrics = dict(point.metrics)
            if point.rounds in self._site_points:
                metrics.update(self._site_points[point.rounds].metrics)
            curve.append(point._replace(metrics=metrics))
        return curve


def _outermost_bytes(layers: Mapping[str, int]) -> int:
    """The byte count at the outermost protocol layer that was measured."""
    return layers.get("link", layers.get("tcp", layers["message"]))


def read_run(directory: Path) -> tuple[dict[str, Any], RunResult]:
    """Read the experiment and the result from the output directory of a finished run."""
    run = RunReader(directory)
    evaluations = Evaluations()
    for record in run.read():
        evaluations.add(record, run.totals)
    with reading(directory / "summary.json"):
        summary = run.ended()
        return summary["experiment"], evaluations.result(summary)


def to_json(result: RunResult, curves: bool = True) -> dict[str, Any]:
    """The result as JSON, with null for non-finite numbers; `curves` keeps all evaluations."""
    kept = slice(None) if curves else slice(-1, None)
    table = {entry.name: getattr(result, entry.name) for entry in fields(result)}
    for name in ("rounds", "uplink", "seconds", "traffic"):
        table[name] = table[name][kept]
    table["metrics"] = {
        name: [finite(value) for value in values[kept]] for name, values in result.metrics.items()
    }
    table["bits"] = [finite(value) for value in result.bits]
    return table


def _number(value: float | None) -> float:
    """Convert JSON's null back to NaN."""
    return math.nan if value is None else value
