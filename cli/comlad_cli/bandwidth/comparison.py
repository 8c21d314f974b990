"""The table and the savings that a measurement prints. The report has everything else.

All bytes are those of the median honest device, at the outermost layer that was measured. The
first method is the baseline.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from rich.console import Console

from comlad.wire.byte_units import readable_bytes
from comlad_cli.bandwidth.text import (
    RoundBytes,
    describe_saving,
    fewer_bytes,
    paragraph,
    readable_time,
    time_headings,
)
from comlad_cli.output.tables import Table
from comlad_cli.output.traffic import explain_figure_marks, figure_marks
from comlad_cli.study.grid import StudyResults
from comlad_cli.study.marks import TUNNELED, explain_marks, explain_tunnel, marks_of, with_marks
from comlad_cli.study.options import Best
from comlad_cli.study.run_result import RunResult
from comlad_server.records.metrics import finite

_LOOPBACK = "loopback"

_TOTAL_NOTE = (
    "The attackers' traffic is left out. The total covers the rounds in which a device takes part. "
    "If several links are compared, the bytes are those of the link that needs the most. "
    "Of the setup, only the first model is timed, and only TCP counters measure the rest."
)
_LAYER_NAMES = {
    "message": "Message bytes",
    "tcp": "TCP bytes",
    "link": "Link bytes (TCP with packet headers)",
}


@dataclass(frozen=True, slots=True)
class Goal:
    """The quality at which the methods are compared.

    Attributes:
        metric: The metric that shows the quality; None if the runs have none.
        best: Which value of the metric is best; None if that is unknown.
        target: The value that a run must reach and keep; None to compare whole runs.
    """

    metric: str | None
    best: Best | None = None
    target: float | None = None

    @property
    def name(self) -> str:
        return (self.metric or "quality").replace("_", " ")

    def cost(self, run: RunResult, unit: str) -> float:
        """The "rounds", "traffic" or "seconds" that a run needs; infinite if it misses the goal."""
        if run.failure is not None:
            return math.inf
        if self.metric is None or self.target is None:
            return run.axis(unit)[-1]
        cost = run.reached(self.metric, self.target, unit, largest=self.best == "largest")
        return math.inf if math.isnan(cost) else cost


@dataclass(frozen=True, slots=True)
class _Method:
    """The runs of a method on all links.

    Attributes:
        run: The run with the most bytes, which the table shows.
        total: A device's bytes in that run, with the setup; infinite if it misses the goal.
        seconds: The time on each link; infinite if that run misses the goal.
        quality: The final metric of that run; NaN if it has none.
    """

    name: str
    runs_by_link: Mapping[str, RunResult]
    run: RunResult
    total: float
    seconds: Mapping[str, float]
    quality: float
    marks: Sequence[str]

    @classmethod
    def of(cls, name: str, runs_by_link: Mapping[str, RunResult], goal: Goal) -> _Method:
        runs = list(runs_by_link.values())
        finished = [run for run in runs if run.failure is None]
        run = max(finished, key=lambda run: goal.cost(run, "traffic"), default=runs[0])
        marks = marks_of(runs)
        if any(run.tunneled_hosts for run in finished):
            marks.append(TUNNELED)
        if run.is_untrained:  # such a run must not impress with its few bytes
            marks.append(f"verdict {run.verdict}")
        return cls(
            name=name,
            runs_by_link=runs_by_link,
            run=run,
            # A run that starts at the target has no round, but needs its whole setup.
            total=float(np.fmax(goal.cost(run, "traffic") / run.members, run.setup(run.layer))),
            seconds={link: goal.cost(each, "seconds") for link, each in runs_by_link.items()},
            quality=run.value(goal.metric or ""),
            marks=marks,
        )

    @property
    def label(self) -> str:
        """The name within a sentence, where a name of several words needs quotes."""
        return f'"{self.name}"' if " " in self.name else self.name

    @property
    def round_bytes(self) -> RoundBytes:
        """The bytes per round; NaN if the run has failed or accepted no honest update."""
        up = self.run.per_round("up", self.run.layer)
        down = self.run.per_round("down", self.run.layer)
        return RoundBytes(self.label, up, down)

    @property
    def scope(self) -> str:
        """A phrase that says which bytes `total` covers."""
        return "without joins and datasets" if _lacks_tcp(self.run) else "including the setup"


def print_comparison(results: StudyResults, goal: Goal) -> None:
    """Print one row per method, the meaning of the columns, and the savings."""
    methods = _methods(results, goal)
    links = list(methods[0].runs_by_link)

    layer = _LAYER_NAMES[results.finished[0].layer]
    if results.study.hosts:
        layer += " (with TLS)"
    place = f" on {links[0]}" if len(links) == 1 else ""
    title = f"{layer} of the median honest device{place}, seed {results.study.seeds[0]}"
    print(paragraph([title]), end="\n\n")

    headings = ["method", "up per\nround", "down per\nround", "setup\nonce", "total"]
    if len(links) == 1:  # several columns of times leave no room
        headings.insert(1, "rounds")
    headings += [*time_headings("time", links), f"final\n{goal.name}"]
    rows = [_row(method, goal) for method in methods]
    Table(headings, rows).print(Console(highlight=False, markup=False))

    notes = list(_notes(results, methods, goal))
    notes += [f"{note}." for note in explain_figure_marks(cell for row in rows for cell in row[1:])]
    print(f"\n{paragraph(notes)}\n")
    print("\n".join(paragraph([text]) for text in _savings(methods)), end="\n\n")


def comparison_json(results: StudyResults, goal: Goal) -> dict[str, Any]:
    """The target, each method's cost of reaching it, and the savings. None means "never"."""
    methods = _methods(results, goal)
    costs = {
        method.name: {
            "total_bytes_per_device": finite(method.total),
            "seconds": {link: finite(seconds) for link, seconds in method.seconds.items()},
        }
        for method in methods
    }
    return {
        "metric": goal.metric,
        "target": goal.target,
        "layer": results.finished[0].layer if results.finished else None,
        "baseline": methods[0].name if len(methods) > 1 else None,
        "methods": costs,
        "conclusion": " ".join(_savings(methods)) if results.finished else None,
    }


def _methods(results: StudyResults, goal: Goal) -> list[_Method]:
    runs: dict[str, dict[str, RunResult]] = {}
    for labels, _, run in results.all_runs():
        runs.setdefault(labels["method"], {})[labels.get("link", _LOOPBACK)] = run
    return [_Method.of(name, runs_by_link, goal) for name, runs_by_link in runs.items()]


def _lacks_tcp(run: RunResult) -> bool:
    """Return True if a run has no TCP bytes, which are the only count of joins and datasets."""
    return run.layer == "message"


def _row(method: _Method, goal: Goal) -> list[str]:
    run = method.run
    sizes = ["–"] * 4
    if run.failure is None and run.round_bytes:
        figures = [run.round_bytes[direction][run.layer] for direction in ("up", "down")]
        sizes = [figure_marks(figure) + readable_bytes(figure.median) for figure in figures]
        setup = math.nan if _lacks_tcp(run) else run.setup(run.layer)
        for size in (setup, method.total):
            sizes.append(readable_bytes(size) if math.isfinite(size) else "–")

    if len(method.runs_by_link) == 1:
        rounds = goal.cost(run, "rounds")
        sizes.insert(0, f"{rounds:,}" if math.isfinite(rounds) else "–")

    times = []
    for link, seconds in method.seconds.items():
        reason = "never" if method.runs_by_link[link].failure is None else "failed"
        times.append(readable_time(seconds) if math.isfinite(seconds) else reason)

    quality = f"{method.quality:#.4g}".removesuffix(".") if math.isfinite(method.quality) else "–"
    return [with_marks(method.name, method.marks), *sizes, *times, quality]


def _notes(results: StudyResults, methods: Sequence[_Method], goal: Goal) -> Iterator[str]:
    if goal.target is None:
        yield (
            "There is no target, so the total and the time cover the whole run. A target needs a "
            "metric that all runs report and at least one run improves. "
            "With --loopback, there is never a target."
        )
    else:
        target = f"the {goal.name} reaches and keeps {goal.target:.4g}"
        yield f"Rounds, total and time count until {target}."
    yield _TOTAL_NOTE
    if results.uploaded_bytes:
        size = readable_bytes(results.uploaded_bytes)
        yield f"Installing on the hosts took another {size} in all, for any number of runs."

    yield from explain_marks([mark for method in methods for mark in method.marks])
    if results.tunneled_hosts:
        yield explain_tunnel(results.tunneled_hosts)


def _savings(methods: Sequence[_Method]) -> Iterator[str]:
    """Compare each method with the baseline, or a single method with uncompressed float32."""
    baseline, *others = methods
    if not baseline.round_bytes.up > 0:
        return
    if not others:
        yield from _saving_over_float32(baseline)
    for method in others:
        if method.round_bytes.up > 0:
            yield _saving(method, baseline)


def _saving(method: _Method, baseline: _Method) -> str:
    """The saving per round, and that of the whole run if both methods reach the goal."""
    per_round = describe_saving(method.round_bytes, baseline.round_bytes)
    if math.isinf(method.total + baseline.total):
        return per_round

    in_total = f"{fewer_bytes(baseline.total / method.total)} {method.scope}"
    return f"{per_round} In total, {method.label} needs {in_total}."


def _saving_over_float32(method: _Method) -> Iterator[str]:
    """Compare with the same rounds, setup and protocol overhead, but dense float32 payloads."""
    run = method.run
    per_round = method.round_bytes.up + method.round_bytes.down
    payload = sum(run.per_round(direction, "payload") for direction in ("up", "down"))
    ratio = (per_round - payload + run.float32_bytes) / per_round
    if not math.isfinite(ratio + method.total):  # the run has failed, or has missed the goal
        return

    setup = run.setup(run.layer) if run.setup_bytes else 0
    uncompressed_total = setup + ratio * (method.total - setup)
    yield (
        f"Compared with uncompressed float32, {method.label} needs {fewer_bytes(ratio)} per round "
        f"({readable_bytes(per_round)} instead of {readable_bytes(ratio * per_round)}), and "
        f"{fewer_bytes(uncompressed_total / method.total)} {method.scope}."
    )
