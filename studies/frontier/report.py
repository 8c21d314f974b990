"""Write tables.md and figure.png from results.csv and downloads.json."""

import argparse
import json
from pathlib import Path
from typing import NamedTuple

import numpy as np
from matplotlib import ticker
from study import METHODS, NO_ATTACK, SUITE, Run, read_rows

from comlad.wire.byte_units import readable_bytes
from comlad_cli.output.figures import COLORS, drawing

TASK_NAMES = {
    "digits": "Digits, softmax regression",
    "fashion": "Fashion-MNIST, MLP",
    "ablation": "Ablation on digits",
    "variants": "The preset on digits, with one change",
    "regression": "Diabetes, ridge regression",
    "wide": "Fashion-MNIST, 1.07 million parameters",
}
METHOD_NAMES = {
    "preset": "Low-bandwidth preset",
    "adam": "Two-bit Adam, tuned",
    "dense": "Dense LAD, tuned",
    "com-lad": "Com-LAD, load 3",
    "byz-dm21": "Byz-DM21 + LAD",
    "draco": "DRACO",
    "audits": "Audits",
    "alone": "One trusted device alone",
    "vote": "The vote alone (load 1, fixed tasks)",
    "redrawn": "With redrawn tasks (load 1)",
    "coding": "With the paper's coding (load 3, redrawn tasks)",
    "rotation": "With rotating tasks (load 1)",
    "both": "With coding and rotation: the preset",
    "mlp": "An MLP",
    "cnn": "A CNN",
    "short": "30 rounds",
    "private": "Private non-IID data",
    "shuffled": "Preset, shuffled data",
    "stratified": "Preset, stratified batches",
}
GRAY, RED, GREEN, BLUE, *_ = COLORS
METHOD_COLORS = {"preset": RED, "adam": GREEN, "shuffled": GRAY}
# The offset of a label from its marker, in points.
DEFAULT_OFFSET = (9, 0)
OFFSETS = {"dense": (-9, 0), "byz-dm21": (-9, 0), "draco": (-9, -9), "shuffled": (9, -9)}
# A method below this accuracy is drawn as an arrow at the lower edge of its figure.
LOWEST_ACCURACY = {"digits": 0.86, "fashion": 0.70}


class Target(NamedTuple):
    """The lowest acceptable accuracy of a method, and its lowest saving against float16, if any."""

    name: str
    task: str
    method: str
    accuracy: float
    saving: int | None = None


TARGETS = (
    Target("Digits, softmax regression", "digits", "preset", 0.93, saving=28),
    Target("Digits, MLP", "variants", "mlp", 0.92),
    Target("Digits, CNN", "variants", "cnn", 0.92),
    Target("Fashion-MNIST, MLP", "fashion", "preset", 0.75, saving=120),
)


class Results:
    """The rows of results.csv."""

    def __init__(self, file):
        self._rows = read_rows(file)

    def values(self, task, method, attack, column="score"):
        """One number for each seed."""
        seeds = METHODS[task][method].seeds
        rows = [self._rows[Run(task, method, attack, seed)] for seed in seeds]
        return np.array([float(row[column] or "nan") for row in rows])

    def worst_attack(self, task, method, column="score"):
        """The attack with the lowest mean of a column."""
        attacks = attacks_of(task, method) or [NO_ATTACK]
        return min(attacks, key=lambda attack: self.values(task, method, attack, column).mean())

    def worst(self, task, method, column="score"):
        return self.values(task, method, self.worst_attack(task, method, column), column)

    def run_bytes(self, task, method):
        """The payload per device in both directions, in a whole run under the worst attack."""
        return self.values(task, method, self.worst_attack(task, method), "bytes").mean()

    def saving(self, task, setup=0):
        """The bytes of dense LAD divided by those of the preset, if both also need a setup."""
        return (self.run_bytes(task, "dense") + setup) / (self.run_bytes(task, "preset") + setup)


def attacks_of(task, method):
    return [attack for attack in METHODS[task][method].attacks if attack != NO_ATTACK]


def standard_error(values):
    return values.std(ddof=1) / np.sqrt(len(values))


def cell(values, digits=3):
    if np.isnan(values).any():
        return "–"
    mean = f"{values.mean():.{digits}f}"
    return mean if len(values) == 1 else f"{mean} ± {standard_error(values):.{digits}f}"


def table(header, rows):
    lines = [header, ["---"] + ["--:"] * (len(header) - 1), *rows]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def target_table(results):
    rows = []
    for target in TARGETS:
        accuracies = results.worst(target.task, target.method)
        recalls = results.worst(target.task, target.method, "recall")
        goal = f"≥ {target.accuracy}"
        measured = cell(accuracies)
        is_met = accuracies.mean() >= target.accuracy
        if target.saving is not None:
            saving = results.saving(target.task)
            goal += f" at 1/{target.saving}"
            measured += f" at 1/{int(saving)}"
            is_met = is_met and saving >= target.saving
        rows.append([target.name, goal, measured, cell(recalls, 2), "yes" if is_met else "**no**"])
    return table(["Task", "Target", "Accuracy", "Lowest recall", "Met"], rows)


def method_table(results, task):
    rows = []
    for method in METHODS[task]:
        attack = "–"
        size = "–"
        if attacks := attacks_of(task, method):
            attack = f"{results.worst_attack(task, method)} (of {len(attacks)})"
            size = readable_bytes(results.run_bytes(task, method))
        score = cell(results.worst(task, method))
        recall = cell(results.worst(task, method, "recall"), 2)
        rows.append([METHOD_NAMES[method], score, recall, attack, size])

    metric = "R²" if task == "regression" else "Accuracy"
    return table(["Method", metric, "Lowest recall", "Worst attack", "Payload"], rows)


def attack_table(results, task):
    """The score of each method under each attack that it faced."""
    methods = {name: method for name, method in METHODS[task].items() if attacks_of(task, name)}
    attacks = dict.fromkeys(attack for method in methods.values() for attack in method.attacks)

    def entry(name, attack):
        if attack not in methods[name].attacks:
            return "–"
        score = cell(results.values(task, name, attack))
        success = results.values(task, name, attack, "backdoor").mean()
        return score if np.isnan(success) else f"{score} ({success:.1%} success)"

    rows = [[attack, *(entry(name, attack) for name in methods)] for attack in attacks]
    return table(["Attack", *(METHOD_NAMES[name] for name in methods)], rows)


def download_table(results, downloads):
    rows = []
    for task, setups in downloads.items():
        cells = [
            f"{readable_bytes(setup)} ({results.saving(task, setup):.1f}×)"
            for setup in setups.values()
        ]
        rows.append([TASK_NAMES[task], *cells])
    return table(["Setup (total saving)", *map(str.capitalize, downloads["digits"])], rows)


def draw_methods(axes, results, task):
    lowest = LOWEST_ACCURACY[task]
    for method in METHODS[task]:
        accuracies = results.worst(task, method)
        accuracy = accuracies.mean()
        name = METHOD_NAMES[method]
        if method == "alone":
            axes.axhline(accuracy, color=GRAY, linestyle="--", linewidth=1)
            where = axes.get_yaxis_transform()
            label = f"{name}, without attackers"
            axes.text(0.01, accuracy + 0.001, label, transform=where, va="bottom", color=GRAY)
            continue

        color = METHOD_COLORS.get(method, BLUE)
        point = (results.run_bytes(task, method), max(accuracy, lowest))
        offset = OFFSETS.get(method, DEFAULT_OFFSET)
        if accuracy < lowest:
            axes.plot(*point, "v", color=color)
            name += f": {accuracy:.2f}\n(off the scale)"
            offset = (-9, 0)
        else:
            has_faced_suite = set(attacks_of(task, method)) >= set(SUITE)
            face = color if has_faced_suite else "white"
            error = standard_error(accuracies)
            axes.errorbar(*point, error, fmt="o", color=color, mfc=face, capsize=3)
        style = {"color": color, "ha": "left" if offset[0] > 0 else "right", "va": "center"}
        axes.annotate(name, point, offset, textcoords="offset points", **style)

    axes.set(xscale="log", ylabel="test accuracy")
    axes.set_xlabel("payload per device in the whole run, up and down (log scale)")
    axes.xaxis.set_major_formatter(ticker.EngFormatter("B"))
    axes.margins(0.08)


def draw(results, file):
    with drawing(11, 5.6) as figure:
        for axes, task in zip(figure.subplots(1, 2), ("digits", "fashion"), strict=True):
            draw_methods(axes, results, task)
            axes.set_title(TASK_NAMES[task])
    figure.add_heading(
        "Worst-case accuracy against bytes, with three attackers among ten devices",
        "Mean ± standard error of three to five seeds, without the dataset's download. Filled "
        "markers faced the whole standard suite, and hollow markers only two or three attacks. "
        "Each data subset holds one class. Com-LAD's accuracy depends on its load and on the "
        "number of attackers; see studies/load.",
    )
    figure.save_reproducibly(file)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=Path, help="contains results.csv and downloads.json")
    directory = parser.parse_args().directory
    results = Results(directory / "results.csv")
    downloads = json.loads((directory / "downloads.json").read_text())

    sections = [
        "# Tables of the frontier study",
        "`make results-frontier` writes this page. "
        "Cells show the mean ± standard error over the seeds. "
        "[The study's page](README.md) describes the conditions.",
        "## Targets",
        target_table(results),
        "## Downloads",
        download_table(results, downloads),
    ]
    for task, title in TASK_NAMES.items():
        sections += [f"## {title}", method_table(results, task), attack_table(results, task)]
    (directory / "tables.md").write_text("\n\n".join(sections) + "\n", "utf-8")
    draw(results, directory / "figure.png")
    print(target_table(results))


if __name__ == "__main__":
    main()
