"""Write tables.md and figure.png next to the results.csv of study.py.

Every difference is computed per seed, from the oracle with the same data.
"""

import csv
import sys
from pathlib import Path

import numpy as np
from study import (
    AGGREGATORS,
    ATTACKS,
    BURSTS,
    HERE,
    METRICS,
    SCENARIO_ATTACK,
    SCENARIOS,
    VETO_ATTACKS,
    runs_of,
)
from tasks import MAIN_TASKS, VETO_TASKS, Run

from comlad_cli.output.figures import COLORS, drawing

NAMES = {
    "oracle": "Oracle (FedAvg)",
    "server-only": "Server's samples alone",
    "nnm": "NNM + trimmed mean",
    "clipping": "Clipping + mean",
    "fltrust": "FLTrust, 5 epochs",
    "fltrust-1": "FLTrust, 1 epoch",
    "fltrust-25": "FLTrust, 25 epochs",
    "validated": "Validated weights",
}
VETO_ROWS = [
    ("no-veto", "none"),
    ("validated", "none"),
    ("no-veto", "strike"),
    *(("validated", attack) for attack in VETO_ATTACKS),
    ("no-veto", "curvature"),
    ("validated", "curvature"),
]
GOAL_WITHOUT_ATTACK = -2
GOAL_UNDER_ATTACK = -5


class Results:
    """The results of the seeds whose runs are complete."""

    def __init__(self, file):
        self._rows = {}
        for row in csv.DictReader(file.read_text().splitlines()):
            run = Run.parse([row[name] for name in Run._fields])
            self._rows[run] = {name: float(row[name]) for name in METRICS}
        seeds = sorted({run.seed for run in self._rows})
        self.seeds = [seed for seed in seeds if self._rows.keys() >= set(runs_of(seed))]
        if not self.seeds:
            sys.exit(f"{file} has no complete seed; run study.py")

    def values(self, task, rule, attack, metric="accuracy", scenario="plain"):
        if rule == "oracle" and attack != "none":
            attack = "absent"
        runs = [Run(task, scenario, rule, attack, seed) for seed in self.seeds]
        return np.array([self._rows[run][metric] for run in runs])

    def gaps(self, task, rule, attack, metric="accuracy"):
        return self.values(task, rule, attack, metric) - self.values(task, "oracle", attack, metric)

    def has(self, task, rule, attack):
        return Run(task, "plain", rule, attack, self.seeds[0]) in self._rows


def standard_error(values):
    return values.std(ddof=1) / np.sqrt(len(values)) if len(values) > 1 else 0.0


def cell(values, goal=-np.inf):
    text = f"{values.mean():.1f} ± {standard_error(values):.1f}"
    return f"**{text}**" if values.mean() < goal else text


def table(title, header, rows):
    lines = [header, ["---"] + ["--:"] * (len(header) - 1), *rows]
    return f"## {title}\n\n" + "\n".join(f"| {' | '.join(line)} |" for line in lines)


def gap_table(results, task, attacks):
    rows = []
    for attack in ("none", *attacks):
        goal = GOAL_WITHOUT_ATTACK if attack == "none" else GOAL_UNDER_ATTACK
        gaps = [cell(results.gaps(task, rule, attack), goal) for rule in AGGREGATORS]
        rows.append([attack, cell(results.values(task, "oracle", attack)), *gaps])
    header = ["Attack", "Oracle's accuracy", *(NAMES[rule] for rule in AGGREGATORS)]
    return table(f"Accuracy minus the oracle's: {task}", header, rows)


def price_table(results, metric):
    rows = [
        [name, *(cell(results.values(task, rule, "none", metric)) for task in MAIN_TASKS)]
        for rule, name in NAMES.items()
    ]
    return table(f"No attack: {metric.replace('_', ' ')}", ["Rule", *MAIN_TASKS], rows)


def worst_attack_table(results, metric):
    rows = []
    for rule in ("oracle", *AGGREGATORS):
        cells = []
        for task in MAIN_TASKS:
            attacks = [attack for attack in ATTACKS if attack != "leaked"]
            values = [results.values(task, rule, attack, metric) for attack in attacks]
            cells.append(cell(min(values, key=np.mean)))
        rows.append([NAMES[rule], *cells])
    title = f"Worst of the seven common attacks: {metric.replace('_', ' ')}"
    return table(title, ["Rule", *MAIN_TASKS], rows)


def scenario_table(results, scenario):
    site_metric = "first_site" if scenario == "odd-site" else "worst_site"
    columns = [
        (attack, metric)
        for attack in ("none", SCENARIO_ATTACK)
        for metric in ("accuracy", "worst_class", site_metric)
    ]
    rows = [
        [NAMES[rule], *(cell(results.values("mlp", rule, *key, scenario)) for key in columns)]
        for rule in ("oracle", *AGGREGATORS)
    ]
    header = [f"{attack}: {metric.replace('_', ' ')}" for attack, metric in columns]
    return table(f"Scenario: {scenario}", ["Rule", *header], rows)


def veto_table(results, metric):
    rows = []
    for rule, attack in VETO_ROWS:
        cells = [
            cell(results.gaps(task, rule, attack, metric))
            if results.has(task, rule, attack)
            else "–"
            for task in VETO_TASKS
        ]
        rows.append([attack, "no" if rule == "no-veto" else "yes", *cells])
    title = f"Validated weights minus the oracle: {metric.replace('_', ' ')}"
    return table(title, ["Attack", "Veto", *VETO_TASKS], rows)


def draw(results, file):
    attacks = ["none", *ATTACKS]
    positions = np.arange(len(attacks))
    with drawing(width=11, height=4.2) as figure:
        panels = figure.subplots(1, len(MAIN_TASKS), sharey=True)
        for axes, task in zip(panels, MAIN_TASKS, strict=True):
            for number, rule in enumerate(AGGREGATORS):
                gaps = [results.gaps(task, rule, attack) for attack in attacks]
                axes.errorbar(
                    [gap.mean() for gap in gaps],
                    positions + 0.18 * (number - 1.5),
                    xerr=[standard_error(gap) for gap in gaps],
                    fmt="osD^"[number],
                    markersize=4,
                    color=COLORS[number],
                    label=NAMES[rule],
                )
            axes.axvline(GOAL_UNDER_ATTACK, color="gray", linestyle="--", linewidth=0.8)
            axes.set(title=task, xlabel="points above the oracle")
        panels[0].set_yticks(positions, attacks)
        panels[0].invert_yaxis()
        legend = panels[0].get_legend_handles_labels()
        figure.legend(*legend, loc="lower center", bbox_to_anchor=(0.5, 0.95), ncols=4)
        figure.savefig(file, bbox_inches="tight")


def main():
    file = Path(sys.argv[1]) if len(sys.argv) > 1 else HERE / "results.csv"
    results = Results(file)
    metrics = ("accuracy", "worst_class", "worst_site")
    parts = [
        "# Defenses for non-IID sites: all tables",
        f"Test accuracy in percent, with the standard error over the seeds {results.seeds}. Bold "
        "numbers miss the goal: within 2 points of the oracle without an attack, and within 5 "
        "points under attack. Generated by `make results-non-iid`.",
        *(gap_table(results, task, ATTACKS) for task in MAIN_TASKS),
        gap_table(results, "mlp-10", BURSTS),
        *(price_table(results, metric) for metric in metrics),
        *(worst_attack_table(results, metric) for metric in metrics),
        *(veto_table(results, metric) for metric in metrics),
        *(scenario_table(results, scenario) for scenario in SCENARIOS),
    ]
    file.with_name("tables.md").write_text("\n\n".join(parts) + "\n", "utf-8")
    draw(results, file.with_name("figure.png"))


if __name__ == "__main__":
    main()
