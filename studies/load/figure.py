"""Draw load.png from the results of load-sweep.toml and load-momentum.toml."""

import csv
from collections import defaultdict
from pathlib import Path

import numpy as np
from matplotlib.axes import Axes

from comlad_cli.output.figures import COLORS, drawing

HERE = Path(__file__).parent
SUBSETS = 10
GRAY, RED, GREEN, BLUE, *_ = COLORS
PURPLE = "#7B3294"
WITH_MOMENTUM = "3 attackers, with momentum"


def main() -> None:
    with drawing(8.2, 2.9) as figure:
        axes = figure.subplots()
        draw_curve(axes, "no attack", GRAY, label_at=(9.1, 0.97), style="--")
        draw_curve(axes, "1 attacker", GREEN, label_at=(2.15, 0.38))
        draw_curve(axes, "2 attackers", BLUE, label_at=(5.1, 0.38))
        draw_curve(axes, "3 attackers", RED, label_at=(8.1, 0.38))
        draw_curve(axes, WITH_MOMENTUM, PURPLE, label_at=(1, 0.97), style="s-")
        axes.set(ylim=(-0.04, 1.06), ylabel="test accuracy")

        loads = range(1, SUBSETS + 1)
        axes.set_xticks(loads, [f"{load}\n{load / SUBSETS:.0%}" for load in loads])
        axes.set_xlabel(
            "load: subset gradients per device and round, and their share of the whole dataset"
        )
    figure.add_heading(
        "Com-LAD withstands more attackers with more computation, or with momentum",
        "Ten devices train on digits, with one class per subset. The attack is whitened-oppose, "
        "and the learning rate is untuned. The variant with momentum also has rotating tasks and a "
        "common mask. Error bars are standard errors over three seeds.",
    )
    figure.save_reproducibly(HERE / "load.png")


def draw_curve(
    axes: Axes, attackers: str, color: str, label_at: tuple[float, float], style: str = "o-"
) -> None:
    by_load = read_accuracies(attackers)
    accuracies = np.array(list(by_load.values()))
    means = accuracies.mean(axis=1)
    errors = accuracies.std(axis=1, ddof=1) / np.sqrt(accuracies.shape[1])

    axes.errorbar(list(by_load), means, errors, fmt=style, color=color, markersize=3, capsize=3)
    axes.text(*label_at, attackers, color=color, weight="bold")


def read_accuracies(attackers: str) -> dict[int, list[float]]:
    """Map each load to the accuracies of its seeds."""
    by_load = defaultdict(list)
    study = "load-momentum" if attackers == WITH_MOMENTUM else "load-sweep"
    with (HERE / study / "results.csv").open(encoding="utf-8") as file:
        for row in csv.DictReader(file):
            if attackers == WITH_MOMENTUM or row["attackers"] == attackers:
                by_load[int(row["load"])].append(float(row["accuracy"]))
    return by_load


if __name__ == "__main__":
    main()
