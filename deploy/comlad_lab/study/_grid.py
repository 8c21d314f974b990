"""The results of all runs of a study, by the labels of its axes."""

import json
import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from comlad.config import is_reference, require, unknown
from comlad_lab.study._file import Study, Tables
from comlad_lab.study._run_result import Measure, RunResult, measure


class Values(dict[Any, NDArray[np.float64]]):
    """A value for each seed, by the label of a variant, or the tuple of its labels."""

    def __missing__(self, labels: object) -> NDArray[np.float64]:
        raise unknown("labels", str(labels), map(str, self))


@dataclass(frozen=True, slots=True)
class Trial:
    """An attack that `search` has tried on a method.

    Args:
        method: Its label on each axis but that of the attacks.
        attack: The [attack] table.
        is_default: True for an attack other than shift with its default parameters.
        values: The value that decides, for each seed of the search on which it was tried.
        harm: Their mean, with the sign that makes it larger for a stronger attack; infinite if it
            ended a run, NaN if it could not run.
        failure: Why a run failed; None if none did.
        chosen_as: The labels that have this attack in the study.
    """

    method: Mapping[str, str]
    attack: Tables
    is_default: bool = False
    values: tuple[float, ...] = ()
    harm: float = math.nan
    failure: str | None = None
    chosen_as: tuple[str, ...] = ()

    def __str__(self) -> str:
        """For example "alie, z = 1.5"."""
        given = [f"{key} = {json.dumps(x)}" for key, x in self.attack.items() if key != "kind"]
        return ", ".join([self.attack["kind"], *sorted(given)])


class Results:
    """The results of all runs of a study.

    Args:
        study: The study.
        runs: By the labels of a variant, in the order of the axes, its runs in the order of the
            seeds.
        tuning: The results from which `tune` has chosen; None without it.
        trials: The attacks from which `search` has chosen.
    """

    def __init__(
        self,
        study: Study,
        runs: Mapping[tuple[str, ...], Sequence[RunResult]],
        tuning: "Results | None" = None,
        trials: Sequence[Trial] = (),
    ) -> None:
        self.study, self.runs, self.tuning, self.trials = study, runs, tuning, trials
        self.finished = [run for own in runs.values() for run in own if run.failure is None]
        self.metrics = list(dict.fromkeys(name for run in self.finished for name in run.metrics))

    @property
    def default_metric(self) -> str:
        """The accuracy or the perplexity if there is one, else the loss."""
        return next((name for name in ("accuracy", "perplexity") if name in self.metrics), "loss")

    @property
    def rounds(self) -> int:
        """The most rounds of a run."""
        return max((run.rounds[-1] for run in self.finished), default=0)

    def warnings(self) -> list[str]:
        """The warnings of the runs; of those that differ only in numbers the first, and a count."""
        alike: dict[str, dict[str, str]] = {}
        for labels, runs in self.runs.items():
            for seed, run in zip(self.study.seeds, runs, strict=True):
                for warning in run.warnings:
                    kind = re.sub(r"\b\d([\d., ]|e[+-])*", "", warning)
                    name = ", ".join([*labels, f"seed {seed}"])
                    alike.setdefault(kind, {}).setdefault(name, warning)
        total, lines = len(self.runs) * len(self.study.seeds), []
        for by_run in alike.values():
            name, warning = next(iter(by_run.items()))
            lines.append(f"{len(by_run)} of {total} runs, such as {name}: {warning}")
        return lines

    def check_value(self, key: str, name: str) -> None:
        """Raise ConfigError if runs have finished but have no such value."""
        known = [*self.metrics, *RunResult().totals]
        require(not self.metrics or name in known, key, name, f"must be one of {', '.join(known)}")

    def each(self, value: Measure) -> Values:
        """A value of each run: a metric at its end, such as "loss", or a function of the run.

        Infinite for a run that diverged, and NaN for one that failed otherwise.
        """
        if isinstance(value, str) and not is_reference(value):
            self.check_value("value", value)
        return Values(
            {
                labels if len(labels) != 1 else labels[0]: np.array(
                    [measure(value, run) for run in own]
                )
                for labels, own in self.runs.items()
            }
        )

    def where(self, **labels: str) -> "Results":
        """The results with these labels, such as rule="mean", without the axes that they name."""
        axes = list(self.study.axes)
        for axis, label in labels.items():
            if axis not in axes:
                raise unknown("axis", axis, axes)
            if label not in self.study.axes[axis]:
                raise unknown(axis, label, self.study.axes[axis])
        fixed = {axes.index(axis): label for axis, label in labels.items()}

        def others(variant: tuple[str, ...]) -> tuple[str, ...]:
            return tuple(label for index, label in enumerate(variant) if index not in fixed)

        axes_left = {axis: of for axis, of in self.study.axes.items() if axis not in labels}
        study = replace(self.study, axes=axes_left, tables=(), chosen={})
        runs = {
            others(variant): own
            for variant, own in self.runs.items()
            if all(variant[index] == label for index, label in fixed.items())
        }
        return Results(study, runs)

    def until(self, rounds: float) -> "Results":
        """The results as they were after so many rounds."""
        runs = {labels: [run.until(rounds) for run in own] for labels, own in self.runs.items()}
        return Results(self.study, runs)
