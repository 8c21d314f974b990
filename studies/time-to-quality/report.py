"""Write tables.md and figure.png from the results.csv in a directory (default: this one)."""

import csv
import sys
from collections import defaultdict
from pathlib import Path
from typing import NamedTuple

import numpy as np
from matplotlib.figure import Figure

DEFENSES = ("audits", "NNM + trimmed mean", "validated weights", "low-bandwidth")
BRIEF_ATTACKS = {"early burst", "late burst", "late burst, alarm only", "last-round strike"}
SITUATIONS = {
    "No attack": lambda attack: attack == "none",
    "Lasting attack": lambda attack: attack not in {"none"} | BRIEF_ATTACKS,
    "Worst of the standard suite": lambda attack: attack != "none",
}
COLORS = ("#0072B2", "#E69F00", "#882255")


class Runs(NamedTuple):
    """The results of one method under one attack, with one entry per seed."""

    losses: np.ndarray
    seconds: np.ndarray


class Results:
    def __init__(self, file: Path) -> None:
        with file.open() as lines:
            self.rows = list(csv.DictReader(lines))
        self.baselines = self._grouped("one machine")
        self.clusters = self._grouped("full")

    def _grouped(self, size: str) -> dict[tuple[str, str], Runs]:
        groups = defaultdict(list)
        for row in self.rows:
            if row["size"] == size:
                values = float(row["loss"]), float(row["simulated_seconds"])
                groups[row["method"], row["attack"]].append(values)
        return {key: Runs(*np.transpose(values)) for key, values in groups.items()}

    def speed_ups(self, defense: str, attack: str) -> np.ndarray:
        """The time that one machine needs for each run's loss, divided by the time of that run."""
        runs = self.clusters[defense, attack]
        curve = sorted(
            (each.losses.mean(), each.seconds.mean()) for each in self.baselines.values()
        )
        losses, seconds = np.transpose(curve)
        assert (np.diff(seconds) < 0).all(), "remove the baseline that a faster one beats"
        assert runs.losses.min() >= losses[0], "add a longer baseline instead of extrapolating"
        return np.exp(np.interp(runs.losses, losses, np.log(seconds))) / runs.seconds

    def worst(self, defense: str, situation: str) -> np.ndarray:
        """The speed-ups under the most harmful attack that fits a situation."""
        attacks = [attack for method, attack in self.clusters if method == defense]
        fitting = filter(SITUATIONS[situation], attacks)
        return min((self.speed_ups(defense, attack) for attack in fitting), key=np.mean)


def standard_error(values: np.ndarray) -> float:
    return values.std(ddof=1) / np.sqrt(len(values)) if len(values) > 1 else 0.0


def cell(values: np.ndarray, digits: int) -> str:
    error = f" ± {standard_error(values):.{digits}f}" if len(values) > 1 else ""
    return f"{values.mean():.{digits}f}{error}"


def table(header: list[str], rows: list[list[str]], labels: int = 1) -> str:
    alignment = ["---"] * labels + ["--:"] * (len(header) - labels)
    return "".join(f"| {' | '.join(row)} |\n" for row in [header, alignment, *rows])


def tables(results: Results) -> dict[str, str]:
    overview = [
        [defense, *(cell(results.worst(defense, situation), 2) for situation in SITUATIONS)]
        for defense in DEFENSES
    ]
    clusters = []
    for (defense, attack), runs in results.clusters.items():
        speed_up = cell(results.speed_ups(defense, attack), 2)
        values = str(len(runs.losses)), cell(runs.losses, 3), f"{runs.seconds.mean():.1f}", speed_up
        clusters.append([defense, attack, *values])
    baselines = [
        [name, cell(runs.losses, 3), f"{runs.seconds.mean():.1f}"]
        for (name, _), runs in results.baselines.items()
    ]
    short = defaultdict(dict)
    for row in results.rows:
        if row["size"] == "short":
            short[row["attack"]][row["method"]] = f"{float(row['loss']):.3f}"
    ranked = list(short["none"])
    ranking = [[attack, *map(losses.get, ranked)] for attack, losses in short.items()]

    columns = ["Defense", "Attack", "Seeds", "Test loss", "Seconds", "Speed-up"]
    return {
        "Speed-up": table(["Defense", *SITUATIONS], overview),
        "Ten devices": table(columns, clusters, labels=2),
        "One machine": table(["Settings", "Test loss", "Seconds"], baselines),
        "Loss of the short runs that rank the attacks": table(["Attack", *ranked], ranking),
    }


def figure(results: Results) -> Figure:
    plot = Figure(figsize=(8, 4.2), layout="constrained")
    axes = plot.subplots()
    width = 0.27
    for index, (situation, color) in enumerate(zip(SITUATIONS, COLORS, strict=True)):
        speed_ups = [results.worst(defense, situation) for defense in DEFENSES]
        bars = axes.bar(
            np.arange(len(DEFENSES)) + (index - 1) * width,
            [values.mean() for values in speed_ups],
            width,
            yerr=[standard_error(values) for values in speed_ups],
            color=color,
            label=situation,
        )
        axes.bar_label(bars, fmt="%.2f", padding=2)

    axes.axhline(1, color="0.3", linestyle="--", linewidth=1, label="One trusted machine", zorder=0)
    axes.set_xticks(range(len(DEFENSES)), DEFENSES)
    axes.set_ylabel("Speed-up to the same test loss")
    axes.set_title("Ten devices on LTE, with up to three attackers (modeled times)")
    axes.spines[["top", "right"]].set_visible(False)
    axes.margins(y=0.1)
    plot.legend(loc="outside lower center", ncols=4, frameon=False)
    return plot


def main(directory: Path) -> None:
    results = Results(directory / "results.csv")
    sections = [f"## {title}\n\n{text}" for title, text in tables(results).items()]
    (directory / "tables.md").write_text("\n".join(["# Time to quality\n", *sections]), "utf-8")
    figure(results).savefig(directory / "figure.png", dpi=130)


if __name__ == "__main__":
    main(Path(sys.argv[1]) if sys.argv[1:] else Path(__file__).parent)
