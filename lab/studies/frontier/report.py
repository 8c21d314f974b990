"""Write tables.md and two figures from results.csv and link.csv, and print the table of targets.

figure.png has all methods, and overview.png is the README's simpler picture.
The exit status is 1 if a target is missed.
"""

import argparse
import csv
import sys
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

import numpy as np
from matplotlib import ticker
from study import (
    ALL_ATTACKS,
    EVALUATION_EVERY,
    MAIN_METHODS,
    METHODS,
    ROTATION_SCENARIOS,
    SEEDS,
    TASK_MODES,
    Run,
    read_rows,
)

from comlad.wire import readable_bytes
from comlad_lab.output.figures import COLORS, drawing

TARGETS = {"digits": 0.90, "mlp": 0.70}
TASK_NAMES = {"digits": "Digits, softmax regression", "mlp": "Fashion-MNIST, MLP"}
METHOD_NAMES = {
    "low-bandwidth": "Low bandwidth",
    "dense": "Dense LAD (baseline)",
    "com-lad": "Com-LAD (paper)",
    "byz-dm21": "Byz-DM21",
    "draco": "DRACO, load 7",
    "audits": "Audits",
    "shuffled": "Low bandwidth, shuffled data",
    "stratified": "Low bandwidth, stratified batches",
    "shuffled dense": "Dense, shuffled data",
    "alone": "One trusted device alone",
}
SHORT_NAMES = {"shuffled": "+ shuffled data", "stratified": "+ stratified batches"}
GRAY, RED, GREEN, BLUE, *_ = COLORS
METHOD_COLORS = {"low-bandwidth": RED, "shuffled": GREEN, "stratified": GREEN}
METHOD_COLORS["shuffled dense"] = GREEN
# A method with more bytes than this multiple of the low-bandwidth run is labeled on its left.
LEFT_LABEL_FACTOR = 10
ACCURACY_TICKS = {"digits": (0.5, 0.7, 0.8, 0.9, 0.93, 0.95, 0.97), "mlp": (0.7, 0.75, 0.8, 0.83)}
# The label, color and label offset (in points) of each method in the overview.
OVERVIEW = {
    "low-bandwidth": ("Low-bandwidth setting (ours)", RED, (9, -3)),
    "dense": ("LAD with momentum,\nuncompressed", BLUE, (9, -12)),
    "com-lad": ("Com-LAD (paper)", BLUE, (-9, 0)),
    "byz-dm21": ("Byz-DM21 + LAD", BLUE, (-9, -2)),
    "draco": ("DRACO", BLUE, (0, 10)),
}


class Target(NamedTuple):
    name: str
    goal: str
    measured: str
    is_met: bool


class Results:
    """The rows of results.csv. Accuracies are means over the seeds."""

    def __init__(self, file):
        self._rows = read_rows(file)

    def values(self, task, method, attack, column="accuracy"):
        """One number for each seed."""
        rows = [self._rows[Run(task, method, attack, seed)] for seed in SEEDS]
        return np.array([float(row[column] or "nan") for row in rows])

    def worst_attack(self, task, method):
        attacks = METHODS[task][method].attacks
        return min(attacks, key=lambda attack: self.values(task, method, attack).mean())

    def worst(self, task, method, column="accuracy"):
        """The values under the attack with the lowest mean accuracy."""
        return self.values(task, method, self.worst_attack(task, method), column)

    def rounds(self, task, method):
        return int(self.worst(task, method, "rounds").mean())

    def run_bytes(self, task, method):
        """The payload per device in both directions, in a whole run under the worst attack."""
        return self.worst(task, method, "bytes").mean()

    def rounds_to(self, target, task, method, attacks, *, stays=True):
        """The number of rounds from which the mean curve of every attack stays on target.

        With `stays` false, it suffices that all curves are on target once.
        """
        curves = []
        for attack in attacks:
            rows = [self._rows[Run(task, method, attack, seed)] for seed in SEEDS]
            thousandths = np.array([row["curve"].split() for row in rows], float)
            curves.append(thousandths.mean(axis=0) / 1000)

        is_on_target = np.min(curves, axis=0) >= target
        if stays:
            is_on_target = np.logical_and.accumulate(is_on_target[::-1])[::-1]
        if not is_on_target.any():
            sys.exit(f"{method} does not reach the accuracy {target} on {task}")
        return EVALUATION_EVERY[task] * (int(is_on_target.argmax()) + 1)


class Links:
    """The rows of link.csv."""

    def __init__(self, file):
        self._rows = list(csv.DictReader(file.read_text().splitlines()))

    def values(self, task, method, column):
        rows = [row for row in self._rows if (row["task"], row["method"]) == (task, method)]
        return np.array([float(row[column]) for row in rows])

    def ratios(self, task, column):
        """The low-bandwidth run of each seed, divided by the baseline's."""
        return self.values(task, "low-bandwidth", column) / self.values(task, "dense", column)


def standard_error(values):
    return values.std(ddof=1) / np.sqrt(len(values))


def cell(values, digits=3):
    return f"{values.mean():.{digits}f} ± {standard_error(values):.{digits}f}"


def table(title, caption, header, rows):
    lines = [header, ["---"] + ["--:"] * (len(header) - 1), *rows]
    body = "\n".join(f"| {' | '.join(line)} |" for line in lines)
    return f"## {title}\n\n{caption}\n\n{body}"


def targets(results, links):
    digits, mlp = (results.worst(task, "low-bandwidth") for task in METHODS)
    rounds = {}
    bytes_to_target = {}
    for method in MAIN_METHODS:
        rounds[method] = results.rounds_to(TARGETS["digits"], "digits", method, ALL_ATTACKS)
        per_round = results.run_bytes("digits", method) / results.rounds("digits", method)
        bytes_to_target[method] = rounds[method] * per_round

    round_ratio = rounds["low-bandwidth"] / rounds["dense"]
    round_text = f"{round_ratio:.2f}× ({rounds['low-bandwidth']} and {rounds['dense']} rounds)"
    digits_saving = bytes_to_target["dense"] / bytes_to_target["low-bandwidth"]
    mlp_saving = results.run_bytes("mlp", "dense") / results.run_bytes("mlp", "low-bandwidth")
    times = links.ratios("mlp", "seconds")
    time_text = f"{times.mean():.2f}× ({times.min():.2f} to {times.max():.2f})"
    return [
        Target("Digits: accuracy", "≥ 0.93", cell(digits), digits.mean() >= 0.93),
        Target("Digits: bytes to 0.90", "≤ 1/40", f"1/{digits_saving:.0f}", digits_saving >= 40),
        Target("Digits: rounds to 0.90", "≤ 1.25×", round_text, round_ratio <= 1.25),
        Target("MLP: accuracy", "≥ 0.78", cell(mlp), mlp.mean() >= 0.78),
        Target("MLP: bytes of the whole run", "≤ 1/250", f"1/{mlp_saving:.0f}", mlp_saving >= 250),
        Target("MLP: time to 0.70 on LTE", "≤ 0.25×", time_text, times.mean() <= 0.25),
    ]


def target_table(checked):
    rows = [[name, goal, measured, "yes" if met else "no"] for name, goal, measured, met in checked]
    caption = "The low-bandwidth examples, compared with dense LAD."
    return table("Targets", caption, ["Quantity", "Target", "Measured", "Met"], rows)


def method_table(results, task):
    rows = []
    for method, settings in METHODS[task].items():
        attack_count = len(set(settings.attacks) & set(ALL_ATTACKS))
        accuracy = cell(results.worst(task, method))
        if attack_count:
            attack = f"{results.worst_attack(task, method)} (of {attack_count})"
            size = readable_bytes(results.run_bytes(task, method))
            rows.append([METHOD_NAMES[method], accuracy, attack, size])
        else:
            rows.append([METHOD_NAMES[method], accuracy, "–", "0"])
    caption = "Bytes are the payload per device in the whole run, in both directions."
    header = ["Method", "Worst-case accuracy", "Worst attack", "Bytes"]
    return table(TASK_NAMES[task], caption, header, rows)


def link_table(results, links):
    rows = []
    for task in METHODS:
        for method in MAIN_METHODS:
            first = results.rounds_to(TARGETS[task], task, method, ["sign-flip"], stays=False)
            rounds = links.values(task, method, "rounds")[0]
            rows.append([
                f"{TASK_NAMES[task]}: {METHOD_NAMES[method]}",
                f"{rounds:.0f} ({first})",
                cell(links.values(task, method, "seconds"), digits=1),
                cell(links.values(task, method, "total_seconds"), digits=1),
                readable_bytes(fmean(links.values(task, method, "tcp"))),
                readable_bytes(fmean(links.values(task, method, "setup"))),
            ])  # fmt: skip
    caption = (
        "The cost of staying above 0.90 (digits) or 0.70 (MLP) under sign flipping, for three "
        "seeds. The number in parentheses is the first round above the target. Total seconds "
        "include starting eleven processes and sending the data. Bytes are TCP bytes per device."
    )
    header = ["Run", "Rounds", "Seconds", "Total seconds", "Bytes of the rounds", "Setup bytes"]
    return table("Real processes on emulated LTE", caption, header, rows)


def rotation_table(results):
    rows = []
    for scenario in ROTATION_SCENARIOS:
        column = "backdoor" if "backdoor" in scenario else "accuracy"
        redrawn, rotating = (
            results.values("rotation", mode, scenario, column) for mode in TASK_MODES
        )
        name = f"{scenario}: success rate" if column == "backdoor" else scenario
        rows.append([name, cell(redrawn), cell(rotating), cell(rotating - redrawn)])
    caption = (
        "The accuracy of the low-bandwidth example on digits, with one change per row. In the "
        "lookahead rows, the attackers are the three devices with consecutive rotating tasks."
    )
    header = ["Scenario", "Redrawn", "Rotating", "Paired difference"]
    return table("Rotating and redrawn tasks", caption, header, rows)


def attack_table(results):
    runs = [("digits", "dense"), ("digits", "low-bandwidth"), ("mlp", "low-bandwidth")]
    attacks = sorted(ALL_ATTACKS, key=lambda attack: results.values(*runs[-1], attack).mean())
    rows = []
    for attack in (*attacks, "none"):
        cells = []
        for task, method in runs:
            influence = results.values(task, method, attack, "influence").mean()
            share = "" if attack == "none" else f" ({influence:.0%})"
            cells.append(cell(results.values(task, method, attack)) + share)
        rows.append([attack, *cells])
    caption = (
        "Accuracy, and in parentheses the attackers' share of the aggregate; three honest devices "
        "would have 30%. An attack with a share of 0% can still harm, because it decides which "
        "honest values are trimmed."
    )
    header = ["Attack", "Digits, dense", "Digits, low bandwidth", "MLP, low bandwidth"]
    return table("Each attack", caption, header, rows)


def draw_task(axes, results, links, task):
    for method, settings in METHODS[task].items():
        accuracies = results.worst(task, method)
        name = SHORT_NAMES.get(method, METHOD_NAMES[method])
        if method == "alone":
            axes.axhline(accuracies.mean(), color=GRAY, linestyle="--", linewidth=1)
            where = axes.get_yaxis_transform()
            axes.text(0.01, accuracies.mean(), name, transform=where, va="bottom", color=GRAY)
            continue

        point = (results.run_bytes(task, method), accuracies.mean())
        color = METHOD_COLORS.get(method, BLUE)
        face = color if set(settings.attacks) >= set(ALL_ATTACKS) else "white"
        axes.errorbar(*point, standard_error(accuracies), fmt="o", color=color, mfc=face)
        is_far_right = point[0] > LEFT_LABEL_FACTOR * results.run_bytes(task, "low-bandwidth")
        offset = (-7, -4) if is_far_right else (7, 0)
        style = {"color": color, "ha": "right" if is_far_right else "left", "va": "center"}
        axes.annotate(name, point, offset, textcoords="offset points", **style)

    setup = readable_bytes(fmean(links.values(task, "low-bandwidth", "setup")))
    axes.set(xscale="log", yscale="logit", title=TASK_NAMES[task])
    axes.set_yticks(ACCURACY_TICKS[task], [f"{tick:.2f}" for tick in ACCURACY_TICKS[task]])
    axes.yaxis.set_minor_locator(ticker.NullLocator())
    axes.set_xlabel(f"payload per device in the whole run, up and down\n(without {setup} of setup)")
    axes.xaxis.set_major_formatter(ticker.EngFormatter("B"))
    axes.margins(0.08)


def draw(results, links, file):
    with drawing(11, 5.6) as figure:
        panels = figure.subplots(1, len(METHODS))
        for axes, task in zip(panels, METHODS, strict=True):
            draw_task(axes, results, links, task)
        panels[0].set_ylabel("accuracy under the worst attack (logit scale)")
    figure.add_heading(
        "Worst-case accuracy against bytes, with three attackers among ten devices",
        f"Mean ± standard error of five seeds. Filled markers faced all {len(ALL_ATTACKS)} "
        "untargeted attacks. Hollow markers faced only one or two, so they are upper bounds.",
    )
    figure.save_reproducibly(file)


def draw_overview(results, file):
    with drawing(8.6, 3.7) as figure:
        axes = figure.subplots()
        for method, (name, color, offset) in OVERVIEW.items():
            accuracies = results.worst("digits", method)
            point = (results.run_bytes("digits", method), accuracies.mean())
            error = standard_error(accuracies)
            axes.errorbar(*point, error, fmt="o", color=color, markersize=4, capsize=4)
            alignment = {1: "left", 0: "center", -1: "right"}[np.sign(offset[0])]
            style = {"color": color, "ha": alignment, "va": "center"}
            axes.annotate(name, point, offset, textcoords="offset points", **style)

        alone = results.worst("digits", "alone").mean()
        axes.axhline(alone, color=GRAY, linestyle="--", linewidth=1)
        where = axes.get_yaxis_transform()
        label = "One trusted device alone, without attackers"
        axes.text(0.01, alone + 0.008, label, transform=where, va="bottom", color=GRAY)

        axes.set(xscale="log", xlim=(6e3, 3e6), ylim=(0.45, 1.02), ylabel="test accuracy")
        axes.set_xlabel("payload per device in the whole run, up and down (log scale)")
        axes.xaxis.set_major_formatter(ticker.EngFormatter("B"))
        title = f"Accuracy under the worst of {len(ALL_ATTACKS)} attacks, by three of ten devices"
        axes.set_title(title, weight="bold")
    figure.save_reproducibly(file)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=Path, help="contains both CSV files")
    directory = parser.parse_args().directory
    results = Results(directory / "results.csv")
    links = Links(directory / "link.csv")

    checked = targets(results, links)
    sections = [
        "# Tables of the frontier study",
        "`make results-frontier` writes this page. "
        "Cells show the mean ± standard error over the seeds. "
        "[The study's page](../../../docs/results/frontier.md) describes the conditions.",
        target_table(checked),
        *(method_table(results, task) for task in METHODS),
        link_table(results, links),
        rotation_table(results),
        attack_table(results),
    ]
    (directory / "tables.md").write_text("\n\n".join(sections) + "\n", "utf-8")
    draw(results, links, directory / "figure.png")
    draw_overview(results, directory / "overview.png")

    print(target_table(checked))
    sys.exit(0 if all(target.is_met for target in checked) else 1)


if __name__ == "__main__":
    main()
