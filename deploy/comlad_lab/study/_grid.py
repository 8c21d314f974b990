"""The results of all runs of a study, indexed by the labels of its axes."""

import json
import logging
import math
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from comlad.config import is_reference, unknown
from comlad_lab.study._file import Study, Tables, require_known
from comlad_lab.study._run_result import Measure, RunResult, measure

logger = logging.getLogger(__name__)

_MAX_WARNINGS = 8


class Values(dict[Any, NDArray[np.float64]]):
    """One value per seed, by the label of a variant (a tuple if there are several axes)."""

    def __missing__(self, labels: object) -> NDArray[np.float64]:
        raise unknown("labels", str(labels), map(str, self))


@dataclass(frozen=True, slots=True)
class Trial:
    """An attack that `search` tried against a method."""

    method: Mapping[str, str]  # the label on each axis except "attack"
    attack: Tables
    is_default: bool = False  # the attack has its default parameters, and is not `shift`
    values: tuple[float, ...] = ()  # the objective for each search seed
    harm: float = math.nan  # higher is stronger; infinite if it ended a run, NaN if it cannot run
    failure: str | None = None
    chosen_as: tuple[str, ...] = ()  # the labels under which the study reports this attack

    def __str__(self) -> str:
        """The attack and its parameters, such as "alie, z = 1.5"."""
        parameters = [
            f"{key} = {json.dumps(value)}" for key, value in self.attack.items() if key != "kind"
        ]
        return ", ".join([self.attack["kind"], *sorted(parameters)])


@dataclass(eq=False, repr=False)
class StudyResults:
    """The results of a study.

    Attributes:
        runs: One run per seed, by the labels of each variant in the order of the axes.
        tuning: The results of the grid that `[tune]` chose from, if any.
        trials: The attacks that `[search]` tried.
        finished: All runs that did not fail.
        metrics: The names of the metrics of the finished runs.
    """

    study: Study
    runs: Mapping[tuple[str, ...], Sequence[RunResult]]
    tuning: "StudyResults | None" = None
    trials: Sequence[Trial] = ()

    def __post_init__(self) -> None:
        self.finished: list[RunResult] = []
        for runs in self.runs.values():
            self.finished += [run for run in runs if run.failure is None]
        self.metrics = list(dict.fromkeys(name for run in self.finished for name in run.metrics))

    @property
    def default_metric(self) -> str:
        """Accuracy or perplexity if available, otherwise loss; the server's before the sites'."""
        for name in ("accuracy", "perplexity", "loss", "site_accuracy", "site_loss"):
            if name in self.metrics:
                return name
        return self.metrics[0] if self.metrics else "loss"

    @property
    def seconds_name(self) -> str:
        """The unit of time, for captions and axis labels."""
        is_simulated = any(run.is_simulated for run in self.finished)
        return "simulated seconds" if is_simulated else "seconds"

    @property
    def rounds(self) -> int:
        """The number of rounds of the longest finished run."""
        return max((run.rounds[-1] for run in self.finished), default=0)

    @property
    def versions(self) -> dict[str, str]:
        """The versions that computed the runs; different values are joined by "or"."""
        runs = [run for _, _, run in self.all_runs() if run.has_begun]
        names = dict.fromkeys(name for run in runs for name in run.versions)
        joined = {}
        for name in names:
            used = {run.versions.get(name, "unknown") for run in runs}
            joined[name] = " or ".join(sorted(used))
        return joined

    def all_runs(self) -> Iterator[tuple[dict[str, str], int, RunResult]]:
        """Yield the labels by axis, the seed and the result of every run."""
        for labels, runs in self.runs.items():
            for seed, run in zip(self.study.seeds, runs, strict=True):
                yield dict(zip(self.study.axes, labels, strict=True)), seed, run

    def log_warnings(self) -> None:
        """Log the warnings of one example run per variant, with the most widespread ones first."""
        counts: Counter[str] = Counter()
        examples: dict[str, str] = {}  # the name of a run, by warning
        for labels, runs in self.runs.items():
            by_seed = dict(zip(self.study.seeds, runs, strict=True))
            for run in runs:
                counts.update(set(run.warnings))
            example_seed = max(by_seed, key=lambda seed: len(by_seed[seed].warnings))
            for text in by_seed[example_seed].warnings:
                examples.setdefault(text, ", ".join([*labels, f"seed {example_seed}"]))

        total = len(self.runs) * len(self.study.seeds)
        shown = sorted(examples, key=lambda text: -counts[text])[:_MAX_WARNINGS]
        for text in shown:
            share = f"{counts[text]} of {total} runs, such as " if counts[text] > 1 else ""
            logger.warning("%s%s: %s", share, examples[text], text)

        omitted = len(counts) - len(shown)
        if omitted:
            noun = "warnings" if omitted > 1 else "warning"
            logger.warning("results.json lists %d more %s", omitted, noun)

    def check_value(self, key: str, name: str) -> None:
        """Raise ConfigError unless the name is a function, or a metric or total of the runs."""
        if self.metrics and not is_reference(name):
            require_known(key, name, [*self.metrics, *RunResult().totals])

    def each(self, value: Measure) -> Values:
        """Measure every run by a final metric, such as "loss", or by a function of the run.

        The value is infinite if the run diverged, and NaN if it failed for a different reason.
        """
        if isinstance(value, str):
            self.check_value("value", value)

        values = Values()
        for labels, runs in self.runs.items():
            key = labels[0] if len(labels) == 1 else labels
            values[key] = np.array([measure(value, run) for run in runs])
        return values

    def where(self, **labels: str) -> "StudyResults":
        """Select results by label, such as `where(method="mean")`, and drop the selected axes."""
        axes = self.study.axes
        for axis, label in labels.items():
            require_known("axis", axis, axes)
            require_known(axis, label, axes[axis])

        remaining = {axis: changes for axis, changes in axes.items() if axis not in labels}
        runs: dict[tuple[str, ...], list[RunResult]] = {}
        for variant, _, run in self.all_runs():
            if all(variant[axis] == label for axis, label in labels.items()):
                remaining_labels = tuple(variant[axis] for axis in remaining)
                runs.setdefault(remaining_labels, []).append(run)
        return StudyResults(replace(self.study, axes=remaining, tables=(), chosen={}), runs)

    def until(self, rounds: float) -> "StudyResults":
        """The results as they were after a given number of rounds."""
        earlier = {
            labels: [run.until(rounds) for run in runs] for labels, runs in self.runs.items()
        }
        return StudyResults(self.study, earlier)
