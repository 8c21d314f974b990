"""Write tables.md from results.csv."""

from collections import defaultdict

import numpy as np
from settings import BASELINE, DEFAULTS, HERE, LOADS, PRESETS, TRIMMING, UNATTACKED, Setting
from study import DEFAULT_SEEDS, NO_ATTACK, PRESET_SEEDS, read_results

from comlad_cli.output.tables import Table

# A method is recommended if its worst case is within this many points of the baseline.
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


def both_rules(results: Results, cells: dict[Setting, tuple[str, ...]]) -> Table:
    """The worst case of each method with the history filter, and with the earlier default."""
    rows = []
    for setting, methods in cells.items():
        baseline = np.mean(results.unattacked(setting, BASELINE))
        for method in methods:
            if method.endswith(TRIMMING):
                continue
            _, trimming = results.worst(setting, method + TRIMMING)
            _, filtering = results.worst(setting, method)
            misses = np.mean(filtering) < baseline - MAX_LOSS
            filtered = f"**{_with_error(filtering)}**" if misses else _with_error(filtering)
            rows.append([str(setting), method, f"{baseline:.1f}", _with_error(trimming), filtered])
    return Table([SETTING, "method", "baseline", "trimming", "filter"], rows, text_columns=2)


def overview(results: Results) -> Table:
    rows = []
    for setting, methods in PRESETS.items():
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


def _with_error(values: list[float]) -> str:
    error = np.std(values, ddof=1) / np.sqrt(len(values))
    return f"{np.mean(values):.1f} ± {error:.1f}"


def text() -> str:
    """The contents of tables.md."""
    defaults = Results(DEFAULT_SEEDS)
    presets = Results(PRESET_SEEDS)
    tables = {
        "The default defense": both_rules(defaults, DEFAULTS),
        "Without attackers": both_rules(defaults, UNATTACKED),
        "The other presets": overview(presets),
        "The load of low-bandwidth": details(presets, LOADS),
        "All cells of the default defense": details(defaults, DEFAULTS),
        "All cells of the other presets": details(presets, PRESETS),
    }
    sections = [f"## {title}\n\n{table.to_markdown().strip()}\n" for title, table in tables.items()]
    introduction = "Test accuracy in percent, ± the standard error. See [the report](README.md).\n"
    return "\n".join(["# Tables of the defaults\n", introduction, *sections])


if __name__ == "__main__":
    (HERE / "tables.md").write_text(text(), "utf-8")
