"""Choose each method's best label on the tuned axis, for example its learning rate."""

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace

import numpy as np

from comlad_lab.study._cells import Cells
from comlad_lab.study._file import Tables, leaves
from comlad_lab.study._grid import StudyResults
from comlad_lab.study._options import TableOptions

Labels = tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Choice:
    label: str
    scores: Mapping[str, float]  # by label; not finite if a run failed or missed the target
    is_at_end: bool  # the label is at the edge of the grid


class Choices:
    """The outcome of `[tune]`, computed from the results of `Study.tuning`.

    The labels of the `worst` and `mean` axes share one choice; the other `axes` identify a method.
    """

    def __init__(self, grid: StudyResults) -> None:
        study = grid.study
        tune = grid.study.tune
        assert tune is not None
        self.grid = grid
        self.axis = tune.axis
        table = study.tables[0]
        others = [axis for axis in study.axes if axis != tune.axis]
        self.mean = [table.mean] if table.mean and tune.worst is None else []
        attacks = [axis for axis in others if _varies_attack(axis, study.axes[axis])]
        worst = [table.worst, *attacks] if tune.worst is None else tune.worst_axes
        self.worst = [axis for axis in others if axis in worst and axis not in self.mean]
        self.axes = [axis for axis in others if axis not in (*self.worst, *self.mean)]
        if tune.by is not None:
            grid.check_value("[tune] by", tune.by)
            table = TableOptions(tune.by)
        elif table.target == "common":  # the worst label would determine the target
            table = replace(table, target=None)
        self.cells = Cells(grid, replace(table, best=tune.best or table.best))
        ends = _ends({v.labels[tune.axis]: v.tables for v in study.variants()})
        self.methods = {method: self._choose(own, ends) for method, own in self._scores().items()}

    def labels(self) -> dict[Labels, str]:
        others = [axis for axis in self.grid.study.axes if axis != self.axis]
        return {
            self._select(variant, others): self.methods[self._select(variant, self.axes)].label
            for variant in self.grid.runs
        }

    def _select(self, variant: Labels, axes: list[str]) -> Labels:
        labels = dict(zip(self.grid.study.axes, variant, strict=True))
        return tuple(labels[axis] for axis in axes)

    def _scores(self) -> dict[Labels, dict[str, list[float]]]:
        """The mean objective for each label of the `worst` axes, by method and tuned label."""
        values: dict[tuple[Labels, Labels], list[float]] = {}
        for variant, runs in self.grid.runs.items():
            key = self._select(variant, [*self.axes, self.axis]), self._select(variant, self.worst)
            own = (self.cells.measure(run, self.cells.values[0]) for run in runs)
            values.setdefault(key, []).extend(own)
        scores: dict[Labels, dict[str, list[float]]] = {}
        for ((*method, label), _), found in values.items():
            scores.setdefault(tuple(method), {}).setdefault(label, []).append(float(np.mean(found)))
        return scores

    def _choose(self, scores: Mapping[str, list[float]], ends: set[str]) -> Choice:
        sign = -1 if self.cells.largest_is_best(self.cells.columns[0]) else 1
        # Compare the worst cases first; if they tie (both fail, say), the next worst decides.
        costs = {
            label: sorted((sign * x if math.isfinite(x) else math.inf for x in own), reverse=True)
            for label, own in scores.items()
        }
        best = min(costs, key=lambda label: (costs[label], label in ends))
        return Choice(best, {label: sign * own[0] for label, own in costs.items()}, best in ends)


def _varies_attack(axis: str, labels: Mapping[str, Tables]) -> bool:
    """Return True if the axis only changes the attack or switches it off."""
    changed = {key for tables in labels.values() for key in tables}
    counts = {dict(leaves(tables)).get("devices.byzantine") for tables in labels.values()}
    switches = 0 in counts and len(counts) == 2
    only_attacks = changed <= {"attack", "devices"} and ("attack" in changed or switches)
    return axis == "attack" or only_attacks


def _ends(experiments: Mapping[str, Tables]) -> set[str]:
    """The labels with the smallest or largest value of any number that the axis varies."""
    numbers: dict[str, dict[str, float]] = {}
    for label, tables in experiments.items():
        for key, number in leaves(tables):
            if type(number) in (int, float):
                numbers.setdefault(key, {})[label] = number
    ends = set()
    for own in numbers.values():
        if (low := min(own.values())) < (high := max(own.values())):
            ends |= {label for label, number in own.items() if number in (low, high)}
    return ends
