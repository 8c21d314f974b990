"""Write tables.md from results.csv."""

from collections import defaultdict

import numpy as np
from settings import (
    BASELINE,
    CANDIDATES,
    CHOICE,
    DEFAULTS,
    HERE,
    HUNDRED_DEVICES,
    RARE_WORDS,
    THIRTY_DEVICES,
    Setting,
)
from study import NO_ATTACK, SEEDS, TUNING_SEED, read_results

from comlad_cli.output.tables import Table

# A default is recommended if its worst case is within this many points of the baseline.
MAX_LOSS = 10
SETTING = "problem, update, attackers, sites"


class Results:
    """The accuracies of some seeds, in percent."""

    def __init__(self, seeds: tuple[int, ...]) -> None:
        self._accuracies = defaultdict(lambda: defaultdict(list))
        for run, accuracy in read_results().items():
            if run.seed in seeds:
                self._accuracies[run.setting, run.method][run.attack].append(100 * accuracy)

    def unattacked(self, setting: Setting, method: str) -> list[float]:
        return self._accuracies[setting, method][NO_ATTACK]

    def worst(self, setting: Setting, method: str) -> tuple[str, list[float]]:
        """The attack with the lowest mean accuracy, which may be no attack, and its accuracies."""
        return min(self._accuracies[setting, method].items(), key=lambda item: np.mean(item[1]))


def overview(results: Results) -> Table:
    rows = []
    for setting, methods in DEFAULTS.items():
        baseline = np.mean(results.unattacked(setting, BASELINE))
        passed = []
        failed = []
        for method in methods:
            _, accuracies = results.worst(setting, method)
            worst = np.mean(accuracies)
            group = passed if worst >= baseline - MAX_LOSS else failed
            group.append(f"{method} **{worst:.0f}**")
        rows.append([str(setting), f"{baseline:.0f}", "; ".join(passed), "; ".join(failed)])
    header = [SETTING, "baseline", f"within {MAX_LOSS} points", "not recommended"]
    return Table(header, rows, text_columns=4)


def details(results: Results, cells: dict[Setting, tuple[str, ...]]) -> Table:
    rows = []
    for setting, methods in cells.items():
        baseline = _with_error(results.unattacked(setting, BASELINE))
        for method in methods:
            unattacked = _with_error(results.unattacked(setting, method))
            attack, worst = results.worst(setting, method)
            rows.append([str(setting), method, attack, baseline, unattacked, _with_error(worst)])
    header = [SETTING, "method", "worst attack", "baseline", "no attack", "worst case"]
    return Table(header, rows, text_columns=3)


def candidates(results: Results) -> Table:
    methods = [BASELINE, *CANDIDATES]
    rows = []
    for setting in (*CHOICE, RARE_WORDS):
        worst_cases = [results.worst(setting, method) for method in methods]
        rows.append([str(setting), *(f"{accuracy:.0f}" for _, (accuracy,) in worst_cases)])
    return Table([SETTING, "baseline", *CANDIDATES], rows, text_columns=1)


def _with_error(values: list[float]) -> str:
    error = np.std(values, ddof=1) / np.sqrt(len(values))
    return f"{np.mean(values):.1f} ± {error:.1f}"


def text() -> str:
    """The contents of tables.md."""
    results = Results(SEEDS)
    loads = {THIRTY_DEVICES: ("load 9",), HUNDRED_DEVICES: ("load 9", "load 30")}
    tables = {
        "Overview": overview(results),
        "Aggregators for local steps": candidates(Results((TUNING_SEED,))),
        "The load of low-bandwidth": details(results, loads),
        "All cells": details(results, DEFAULTS),
    }
    sections = [f"## {title}\n\n{table.to_markdown().strip()}\n" for title, table in tables.items()]
    introduction = "Test accuracy in percent, ± the standard error. See [the report](README.md).\n"
    return "\n".join(["# Tables of the defaults\n", introduction, *sections])


if __name__ == "__main__":
    (HERE / "tables.md").write_text(text(), "utf-8")
