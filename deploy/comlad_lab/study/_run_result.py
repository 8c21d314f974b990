"""Results of finished runs, and the directory where they are kept."""

import json
import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field, fields, replace
from hashlib import file_digest, sha256
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from comlad.compression import HasErrorBounds
from comlad.config import DEVICE_ID, is_reference, loaded_function, without_directories
from comlad.datasets import source_files
from comlad.errors import ConfigError, describe_exception
from comlad.experiment import Experiment, Prepared, read_start, write_experiment
from comlad.problems import Pretrained
from comlad.runs import Bytes, Metrics, RunReader, Totals, metrics_from_json, model_sha256, reading
from comlad_deploy.files import write_text
from comlad_lab.study._file import Links
from comlad_lab.text import devices_in_a_round

# To be raised if the same experiment gives other results than before.
_VERSION = 4


@dataclass(frozen=True, slots=True)
class RunResult:
    """What a study keeps of a run: metrics, bytes and seconds at each evaluation of the model.

    Args:
        rounds: The number of closed rounds at each evaluation, from 0 on.
        metrics: By name, such as "loss", the value at each evaluation; NaN if it is not finite or
            was not measured.
        uplink: The bytes of all devices' messages until then.
        seconds: The time until then, without evaluations.
        bytes: The bytes of the whole run, by direction and layer.
        overhead: What the transport adds to the messages, by direction, as in summary.json.
        devices: The number of devices that take part in a round.
        bits: The payload bits that a device sends per round and model parameter, and their lower
            bound (NaN if there is none); empty if unknown.
        model_sha256: Of the final model, as in summary.json.
        skipped: The number of rounds without a step.
        caught: The device and the round of each audit that has put a device out.
        failure: Why the run ended early or did not begin; None if it did not fail.
        warnings: Of the data and of the final model, as `comlad run` prints them.
    """

    rounds: Sequence[int] = ()
    metrics: Mapping[str, Sequence[float]] = field(default_factory=dict)
    uplink: Sequence[int] = ()
    seconds: Sequence[float] = ()
    bytes: Bytes = field(default_factory=dict)
    overhead: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    devices: int = 0
    bits: Sequence[float] = ()
    model_sha256: str = ""
    skipped: int = 0
    failure: str | None = None
    warnings: Sequence[str] = field(default_factory=list)
    caught: Sequence[Sequence[int]] = field(default_factory=list)

    @property
    def has_begun(self) -> bool:
        """Whether the run did not fail before its first round; such a failure may be passing."""
        return bool(self.rounds)

    @property
    def final(self) -> Mapping[str, float]:
        """The metrics of the last evaluation."""
        return {name: values[-1] for name, values in self.metrics.items()}

    @property
    def totals(self) -> Mapping[str, float]:
        """The other numbers of the whole run, by their column in results.csv."""
        sent, bound = self.bits or (math.nan, math.nan)
        return {
            "uplink_bytes": self.uplink[-1] if self.uplink else 0,
            "seconds": self.seconds[-1] if self.seconds else 0.0,
            "skipped_rounds": self.skipped,
            "payload_bits": sent,
            "payload_bits_bound": bound,
            "saving": 32 / sent if sent else math.nan,  # beside float32, as papers count
        }

    def values(self, metric: str, start: float = 0.0, end: float = 1.0) -> NDArray[np.float64]:
        """A metric at the evaluations after a part of the rounds, such as 0.8, and up to another.

        Infinite where it is not finite.
        """
        found = np.nan_to_num(np.array(self.metrics[metric], float), nan=math.inf)
        rounds = np.array(self.rounds)
        last = rounds[-1]
        selected: NDArray[np.float64] = found[(rounds > start * last) & (rounds <= end * last)]
        return selected

    def axis(self, name: str) -> Sequence[float]:
        """The rounds, uplink bytes or seconds at each evaluation."""
        return {"rounds": self.rounds, "bytes": self.uplink, "seconds": self.seconds}[name]

    def value(self, metric: str, axis: str = "rounds", limit: float = math.inf) -> float:
        """A metric at the end, or where the rounds, bytes or seconds reach a limit.

        Also of "uplink_bytes" and "seconds". NaN if the run failed, or has no such metric.
        """
        curves = {"uplink_bytes": self.uplink, "seconds": self.seconds, **self.metrics}
        values = curves.get(metric, ())
        if self.failure is not None or not values:
            return math.nan
        return float(np.interp(limit, self.axis(axis), values))

    def reached(self, metric: str, target: float, axis: str, largest: bool) -> float:
        """The rounds, bytes or seconds until a metric reaches a target; NaN if it does not.

        Args:
            metric: Its name.
            target: The value to reach.
            axis: "rounds", "bytes" or "seconds".
            largest: Whether it is reached from below, such as an accuracy.
        """
        sign = 1 if largest else -1
        pairs = zip(self.metrics.get(metric, ()), self.axis(axis), strict=False)
        return next((at for value, at in pairs if sign * value >= sign * target), math.nan)

    def until(self, rounds: float) -> "RunResult":
        """The result as it was after so many rounds."""
        count = sum(at <= rounds for at in self.rounds)
        return replace(
            self,
            failure=None if count < len(self.rounds) else self.failure,  # it came later
            rounds=self.rounds[:count],
            metrics={name: values[:count] for name, values in self.metrics.items()},
            uplink=self.uplink[:count],
            seconds=self.seconds[:count],
        )


Measure = str | Callable[[RunResult], float]


def measure(value: Measure, run: RunResult) -> float:
    """A number of the run: a column of results.csv, or the value of a function.

    A function is given as such, or as "FILE.py:FUNCTION" if the file was loaded. Infinite if the
    run diverged, NaN if it failed otherwise.
    """
    if run.failure is not None:
        losses = run.metrics.get("loss", ())
        return math.inf if losses and math.isnan(losses[-1]) else math.nan
    if isinstance(value, str) and not is_reference(value):
        return run.totals[value] if value in run.totals else run.value(value)
    if not isinstance(value, str):
        return float(value(run))
    try:
        return float(loaded_function(value)(run))
    except Exception as error:
        raise ConfigError(f"{value} failed: {describe_exception(error)}") from error


class Store:
    """The results of finished runs, one file each, so that no run is computed twice.

    Args:
        directory: Where the files are. Several processes may share it.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def create(self) -> None:
        """Create the directory; raises ConfigError if that fails."""
        try:
            self._directory.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise ConfigError(f"--out: {self._directory} cannot be written ({error})") from error

    def load(self, key: str) -> RunResult | None:
        """The result of the run with this key; None if there is none."""
        try:
            content = json.loads(self._path(key).read_text("utf-8"))
            return _from_json(content["result"])
        except (OSError, ValueError, TypeError, KeyError):  # missing or incomplete
            return None

    def save(self, key: str, experiment: Mapping[str, Any], result: RunResult) -> None:
        """Keep a result, beside the experiment that gave it."""
        content = {"experiment": experiment, "result": to_json(result)}
        write_text(self._path(key), json.dumps(content) + "\n")

    def _path(self, key: str) -> Path:
        return self._directory / f"{key}.json"


def file_sha256(path: Path) -> str:
    """The digest of a file; empty if it cannot be read, which the run then reports."""
    with suppress(OSError), path.open("rb") as file:
        return file_digest(file, "sha256").hexdigest()
    return ""


def result_key(
    experiment: Experiment,
    engine: str,
    links: Links,
    data: str | None = None,
    digest_of: Callable[[Path], str] = file_sha256,
) -> str:
    """The key of a run: a digest of all that decides its result.

    That is the experiment without its name, the contents of its Python files, data files and
    initial model, and the version of results. Seconds depend on the engine and its links, too.

    Raises:
        ConfigError: Two of the Python files have the same name, or `start_from` has no model.
    """
    if isinstance(experiment.problem, Pretrained):  # with the digest of its files
        experiment = replace(experiment, problem=experiment.problem.pinned())
    tables = write_experiment(experiment)
    del tables["name"]
    if experiment.start_from is not None:
        tables["start_from"] = model_sha256(read_start(experiment.start_from))
    tables, digests = without_directories(tables)  # the directory of a study may be moved
    files = {name: digest.hex() for name, digest in digests.items()}
    content = {"version": _VERSION, "engine": engine, "experiment": tables, "files": files}
    if links != Links():
        content["network"] = asdict(links)
    if data is not None:
        content["data"] = data
    if data_files := _data_files(tables["problem"], data, experiment.devices.count):
        content["data_files"] = [digest_of(path) for path in data_files]
    return sha256(json.dumps(content, sort_keys=True).encode()).hexdigest()[:20]


def _data_files(problem: Mapping[str, Any], data: str | None, devices: int) -> list[Path]:
    """The files of the devices' own data, and those of [problem] that are no Python files."""
    named = [problem.get(key) for key in ("data", "test", "arrays")]
    sources = [x for x in named if isinstance(x, str) and x != "devices" and not is_reference(x)]
    sources = [
        source.replace(DEVICE_ID, str(device))
        for source in (sources if data is None else [*sources, data])
        for device in range(devices if DEVICE_ID in source else 1)
    ]
    return [path for source in sources for path in source_files(source)]


class Evaluation(NamedTuple):
    """One point of the curves of a `RunResult`."""

    rounds: int
    metrics: Metrics
    uplink: int
    seconds: float

    @classmethod
    def of(cls, totals: Totals) -> "Evaluation":
        """The point after the last round of these totals."""
        return cls(totals.rounds, totals.metrics, totals.bytes["up"]["message"], totals.seconds)


def read_run(directory: Path) -> tuple[dict[str, Any], RunResult]:
    """The experiment and the result of a run that `comlad run` left in a directory.

    Raises:
        ConfigError: It has no results.
    """
    run = RunReader(directory)
    evaluations = [Evaluation.of(run.totals) for record in run.read() if record.metrics]
    with reading(directory / "summary.json"):
        return run.ended()["experiment"], result_of(run.ended(), evaluations)


def result_of(summary: Mapping[str, Any], evaluations: Sequence[Evaluation]) -> RunResult:
    """The result of a run from the contents of summary.json and the evaluations after rounds."""
    initial = Evaluation(0, metrics_from_json(summary["initial"]), 0, 0.0)
    rounds, metrics, uplink, seconds = map(list, zip(initial, *evaluations, strict=True))
    findings = summary["audit"]["caught"] if "audit" in summary else ()
    return RunResult(
        rounds=rounds,
        metrics={name: [_number(each.get(name)) for each in metrics] for name in metrics[-1]},
        uplink=uplink,
        seconds=seconds,
        bytes=summary["bytes"],
        overhead=summary.get("overhead", {}),
        devices=devices_in_a_round(summary),
        model_sha256=summary["model_sha256"],
        skipped=summary.get("skipped", {"rounds": 0})["rounds"],
        failure=summary.get("stopped"),
        warnings=[*summary.get("weights", {}).get("warnings", ()), *summary.get("warnings", ())],
        caught=[[each["device"], each["round"]] for each in findings if each["out"]],
    )


def payload_bits(prepared: Prepared, result: RunResult) -> tuple[float, ...]:
    """`bits` of the result: per model parameter, even if the code makes vectors longer."""
    if result.failure is not None:  # then the last evaluation is not the last round
        return ()
    dimension, compressor = prepared.objective.dimension, prepared.experiment.compressor
    sent = 8 * result.bytes["up"]["payload"] / (result.rounds[-1] * result.devices)
    bound = (
        compressor.payload_bits(prepared.width)
        if isinstance(compressor, HasErrorBounds)
        else math.nan
    )
    return sent / dimension, bound / dimension


def to_json(result: RunResult, curves: bool = True) -> dict[str, Any]:
    """The result with null for numbers that are not finite, which JSON lacks.

    Args:
        result: The result.
        curves: Whether to include all evaluations, and not only the last one.
    """
    if not curves and result.has_begun:
        result = replace(
            result,
            rounds=result.rounds[-1:],
            metrics={name: values[-1:] for name, values in result.metrics.items()},
            uplink=result.uplink[-1:],
            seconds=result.seconds[-1:],
        )
    table = {each.name: getattr(result, each.name) for each in fields(result)}
    table["metrics"] = {name: _finite(values) for name, values in result.metrics.items()}
    return table | {"bits": _finite(result.bits)}


def _finite(values: Sequence[float]) -> list[float | None]:
    return [value if math.isfinite(value) else None for value in values]


def _from_json(table: Mapping[str, Any]) -> RunResult:
    metrics = {name: list(map(_number, values)) for name, values in table["metrics"].items()}
    return RunResult(**{**table, "metrics": metrics, "bits": list(map(_number, table["bits"]))})


def _number(value: float | None) -> float:
    return math.nan if value is None else value
