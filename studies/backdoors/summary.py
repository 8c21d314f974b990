"""Draw summary.png from the three studies that share backdoors-setting.toml."""

import csv
from collections import defaultdict
from pathlib import Path

import numpy as np

from comlad_cli.output.figures import COLORS, drawing

HERE = Path(__file__).parent
STUDIES = "backdoors", "other-defenses", "backdoors-audits"
METRICS = {"attack_success_rate": "attack success rate (%)", "accuracy": "accuracy (%)"}
STYLES = {"dense": ("no compression", "o", -0.17), "30 %": ("30 % of the coordinates", "s", 0.17)}


def read() -> dict[tuple[str, ...], list[float]]:
    """The percentage of each seed, by metric, data, compression and defense."""
    values = defaultdict[tuple[str, ...], list[float]](list)
    for study in STUDIES:
        for row in csv.DictReader((HERE / study / "results.csv").read_text("utf-8").splitlines()):
            for metric in METRICS:
                key = metric, row["data"], row["compression"], row["defense"]
                values[key].append(100 * float(row[metric] or "nan"))
    return dict(values)


def main() -> None:
    values = read()
    settings, defenses = ([*dict.fromkeys(key[i] for key in values)] for i in (1, 3))
    with drawing(11, 7.5) as figure:
        grid = figure.subplots(2, len(settings), sharex=True, sharey=True)
        for row, (metric, name) in zip(grid, METRICS.items(), strict=True):
            for axes, data in zip(row, settings, strict=True):
                for color, (kind, (label, marker, shift)) in zip(
                    COLORS[3::-2], STYLES.items(), strict=True
                ):
                    seeds = np.array([values[metric, data, kind, each] for each in defenses])
                    errors = seeds.std(axis=1, ddof=1) / np.sqrt(seeds.shape[1])
                    places = np.arange(len(defenses)) + shift
                    style = {"fmt": marker, "color": color, "markersize": 3.5, "label": label}
                    axes.errorbar(seeds.mean(axis=1), places, xerr=errors, **style)
                    for place in places[np.isnan(errors)]:
                        axes.text(
                            50, place, "diverged", color=color, size=7, ha="center", va="center"
                        )
                axes.set(title=data, xlabel=name, xlim=(-6, 106))
                axes.tick_params(labelbottom=True)
        grid[0, 0].set_yticks(range(len(defenses)), defenses)
        grid[0, 0].invert_yaxis()
        figure.legend(*grid[0, 0].get_legend_handles_labels(), loc="upper center", ncols=2)
        figure.subplots_adjust(top=0.91, hspace=0.35, wspace=0.12)
    figure.savefig(HERE / "summary.png", dpi=130)


if __name__ == "__main__":
    main()
