"""The results of all runs of a study, indexed by the labels of its axes."""

import json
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

_MAX_WARNINGS = 8


class Values(dict[Any, NDArray[np.float64]]):
    """One value per seed, by the label of a variant (a tuple if there are several axes)."""

    def __missing__(self, labels: object) -> NDArray[np.float64]:
        raise unknown("labels", str(labels), map(str, self))


@dataclass(frozen=True, slots=True)
class Trial:
    """An attack that `search` tried against a method.

    Args:
        method: The method's label on each axis except "attack".
        is_default: True if the attack has its default parameters and is not `shift`.
        values: The objective for each search seed on which the attack was tried.
        harm: The mean objective, signed so that a stronger attack scores higher. Infinite if the
            attack ended a run, and NaN if it could not run.
        chosen_as: The labels under which the study reports this attack.
    """

    method: Mapping[str, str]
    attack: Tables
    is_default: bool = False
    values: tuple[float, ...] = ()
    harm: float = math.nan
    failure: str | None = None
    chosen_as: tuple[str, ...] = ()

    def __str__(self) -> str:
        """The attack and its parameters, such as "alie, z = 1.5"."""
        given = [f"{key} = {json.dumps(x)}" for key, x in self.attack.items() if key != "kind"]
        return ", ".join([self.attack["kind"], *sorted(given)])


class StudyResults:
    """The results of a study. `runs` maps the labels of each variant to one run per seed."""

    def __init__(
        self,
        study: Study,
        runs: Mapping[tuple[str, ...], Sequence[RunResult]],
        tuning: "StudyResults | None" = None,
        trials: Sequence[Trial] = (),
    ) -> None:
        self.study, self.runs, self.tuning, self.trials = study, runs, tuning, trials
        self.finished = [run for own in runs.values() for run in own if run.failure is None]
        self.metrics = list(dict.fromkeys(name for run in self.finished for name in run.metrics))

    @property
    def default_metric(self) -> str:
        """Accuracy or perplexity if available, otherwise loss; the server's before the sites'."""
        names = "accuracy", "perplexity", "loss", "site_accuracy", "site_loss", *self.metrics
        return next((name for name in names if name in self.metrics), "loss")

    @property
    def seconds_name(self) -> str:
        """The label of the time axis, which says whether time is simulated."""
        return "simulated seconds" if any(x.is_simulated for x in self.finished) else "seconds"

    @property
    def rounds(self) -> int:
        """The number of rounds of the longest run."""
        return max((run.rounds[-1] for run in self.finished), default=0)

    def all_runs(self) -> Iterator[tuple[dict[str, str], int, RunResult]]:
        """Yield the labels by axis, the seed and the result of every run."""
        for labels, runs in self.runs.items():
            for seed, run in zip(self.study.seeds, runs, strict=True):
                yield dict(zip(self.study.axes, labels, strict=True)), seed, run

    def warnings(self) -> list[str]:
        """The warnings of one example run per variant, with the most widespread ones first."""
        counts = Counter(text for _, _, run in self.all_runs() for text in {*run.warnings})
        examples: dict[str, str] = {}
        for labels, runs in self.runs.items():
            seed, run = max(
                zip(self.study.seeds, runs, strict=True), key=lambda x: len(x[1].warnings)
            )
            for text in run.warnings:
                examples.setdefault(text, ", ".join([*labels, f"seed {seed}"]))
        total, lines = len(self.runs) * len(self.study.seeds), []
        for text in sorted(examples, key=lambda text: -counts[text])[:_MAX_WARNINGS]:
            share = f"{counts[text]} of {total} runs, such as " if counts[text] > 1 else ""
            lines.append(f"{share}{examples[text]}: {text}")
        if more := len(counts) - len(lines):
            lines.append(f"results.json lists {more} more warning{'s' * (more > 1)}")
        return lines

    def check_value(self, key: str, name: str) -> None:
        """Raise ConfigError if the finished runs have no metric or total with this name."""
        if self.metrics:
            require_known(key, name, [*self.metrics, *RunResult().totals])

    def each(self, value: Measure) -> Values:
        """Measure every run by a final metric, such as "loss", or by a function of the run.

        The value is infinite if the run diverged, and NaN if it failed for a different reason.
        """
        if isinstance(value, str) and not is_reference(value):
            self.check_value("value", value)
        return Values(
            (labels[0] if len(labels) == 1 else labels, np.array([measure(value, x) for x in runs]))
            for labels, runs in self.runs.items()
        )

    def targets(self, labels: Sequence[str], metric: str, reference: str) -> NDArray[np.float64]:
        """A metric in the last fifth of each run of a variant, with one of its labels replaced."""
        pairs = zip(labels, self.study.axes.values(), strict=True)
        runs = self.runs[tuple(reference if reference in axis else own for own, axis in pairs)]
        return np.array([measure(lambda x: x.values(metric, 0.8).mean(), run) for run in runs])

    def where(self, **labels: str) -> "StudyResults":
        """Select results by label, such as `where(method="mean")`, and drop the selected axes."""
        axes = self.study.axes
        for axis, label in labels.items():
            require_known("axis", axis, axes)
            require_known(axis, label, axes[axis])
        remaining = {axis: changes for axis, changes in axes.items() if axis not in labels}
        runs: dict[tuple[str, ...], list[RunResult]] = {}
        for variant, _, run in self.all_runs():
            if labels.items() <= variant.items():
                runs.setdefault(tuple(variant[axis] for axis in remaining), []).append(run)
        return StudyResults(replace(self.study, axes=remaining, tables=(), chosen={}), runs)

    def until(self, rounds: float) -> "StudyResults":
        """The results as they were after a given number of rounds."""
        runs = {labels: [run.until(rounds) for run in own] for labels, own in self.runs.items()}
        return StudyResults(self.study, runs)
