"""Run the frontier study in process, and append each finished run to a CSV file.

Runs that the file already has are skipped. Tuning used only seeds from 100 on.
"""

import argparse
import csv
import logging
import os
from concurrent.futures import ProcessPoolExecutor
from itertools import product
from multiprocessing import get_context
from pathlib import Path
from typing import NamedTuple

import numpy as np

import comlad
from comlad.algorithms.attacks import ATTACKS
from comlad.experiment import read_experiment_file
from comlad.rounds import draw_tasks
from comlad_server.setup import prepare

HERE = Path(__file__).resolve().parent
EXAMPLES = HERE.parents[2] / "examples"
SEEDS = range(5)

UNTARGETED = [kind for kind in ATTACKS.builtin if "backdoor" not in kind]
UNTARGETED.remove("model-replacement")
UNTARGETED.remove("filter")  # needs a program
ATTACK_CHANGES = {kind: {"attack": {"kind": kind}} for kind in UNTARGETED}
ATTACK_CHANGES["adaptive shift"] = {"attack": {"kind": "shift", "adapt": True}}
ALL_ATTACKS = tuple(ATTACK_CHANGES)
ATTACK_CHANGES["none"] = {"devices.byzantine": 0, "devices.tolerate": 3}


class Method(NamedTuple):
    """An experiment file, the keys that differ from it, and the attacks that it faces."""

    file: Path
    changes: dict
    attacks: tuple[str, ...] = ALL_ATTACKS


def trusted_device(batch_size, learning_rate):
    """The changes that leave one honest device, with all data and the same samples per round."""
    return {
        "devices": {"count": 1, "byzantine": 0, "tolerate": 0},
        "problem.split": "iid",
        "coding": {"kind": "cyclic"},
        "sampling.batch_size": batch_size,
        "estimator": {"kind": "plain"},
        "aggregator": {"kind": "mean"},
        "step": {"kind": "adam", "learning_rate": learning_rate, "cosine": True},
    }


def cosine(learning_rate):
    return {"step": {"kind": "sgd", "learning_rate": learning_rate, "cosine": True}}


DIGITS_DENSE = HERE / "digits-dense.toml"
DIGITS_LOW = EXAMPLES / "digits/low-bandwidth.toml"
COM_LAD = EXAMPLES / "digits/digits.toml"
MLP_DENSE = HERE / "fashion-dense.toml"
MLP_LOW = EXAMPLES / "neural-network/low-bandwidth.toml"

SHUFFLED = {"problem.split": "iid", "coding.tasks": "fixed"}
SHUFFLED_MLP = SHUFFLED | {"coding.load": 1, "sampling.batch_size": 90}
BYZ_DM21 = {
    "estimator": {"kind": "byz-dm21", "eta": 0.5},
    "compressor": {"kind": "top-k", "keep": 0.1},
}
DRACO = {
    "coding": {"kind": "draco-cyclic", "load": 7},
    "compressor": {"kind": "identity"},
    "aggregator": {"kind": "mean"},
}
AUDITS = {"audit": {}, "aggregator": {"kind": "mean", "before": [{"kind": "arc"}]}}

METHODS = {
    "digits": {
        "low-bandwidth": Method(DIGITS_LOW, {}, (*ALL_ATTACKS, "none")),
        "dense": Method(DIGITS_DENSE, {}, (*ALL_ATTACKS, "none")),
        "com-lad": Method(COM_LAD, cosine(8.0)),
        "byz-dm21": Method(COM_LAD, BYZ_DM21 | cosine(4.0)),
        "draco": Method(COM_LAD, DRACO | cosine(8.0)),
        "audits": Method(COM_LAD, AUDITS | cosine(2.0)),
        "shuffled": Method(DIGITS_LOW, SHUFFLED),
        "stratified": Method(DIGITS_LOW, {"coding.load": 10, "sampling.batch_size": 43}),
        "alone": Method(DIGITS_DENSE, trusted_device(431, 0.1), ("no attackers",)),
    },
    # A run of the MLP takes ten times as long, so the comparisons face fewer attacks.
    "mlp": {
        "low-bandwidth": Method(MLP_LOW, {}, (*ALL_ATTACKS, "none")),
        "dense": Method(MLP_DENSE, {}, ("oppose", "sign-flip")),
        "shuffled": Method(MLP_LOW, SHUFFLED_MLP, ("oppose",)),
        "shuffled dense": Method(MLP_DENSE, SHUFFLED_MLP, ("oppose",)),
        "alone": Method(MLP_DENSE, trusted_device(90, 0.02), ("no attackers",)),
    },
}
# The targets compare these methods.
MAIN_METHODS = ("low-bandwidth", "dense")
# The number of rounds between two points of a curve.
EVALUATION_EVERY = {"digits": 1, "mlp": 5}

_OPPOSE = ATTACK_CHANGES["oppose"]
_LOOKAHEAD = f"{HERE}/lookahead.py:Lookahead"
# Variations of the low-bandwidth experiment on digits. Each runs with both kinds of tasks.
ROTATION_SCENARIOS = {
    "oppose": _OPPOSE,
    "oppose, load 1": _OPPOSE | {"coding.load": 1},
    "oppose, 12 devices with load 4": _OPPOSE | {"devices.count": 12, "coding.load": 4},
    "oppose, new attackers in every round": _OPPOSE | {"devices.redraw": True},
    "sign-flip": {},
    "sign-flip, two random devices absent per round": {"devices.per_round": 8},
    "lookahead, focus 0": {"attack": {"kind": _LOOKAHEAD, "focus": 0.0}},
    "lookahead, focus 0.2": {"attack": {"kind": _LOOKAHEAD, "focus": 0.2}},
    "lookahead, focus 1": {"attack": {"kind": _LOOKAHEAD, "focus": 1.0}},
    "backdoor": {"attack": {"kind": "backdoor"}},
    "opt-backdoor": {"attack": {"kind": "opt-backdoor"}},
}
TASK_MODES = ("redrawn", "rotating")


class Run(NamedTuple):
    """In the task "rotation", `method` is a task mode and `attack` is a scenario."""

    task: str
    method: str
    attack: str
    seed: int

    @property
    def has_curve(self):
        """True if a target needs the accuracy during the run. Evaluating the MLP is slow."""
        return self.method in MAIN_METHODS and (self.task == "digits" or self.attack == "sign-flip")


COLUMNS = (*Run._fields, "accuracy", "backdoor", "influence", "rounds", "bytes", "curve")


def all_runs():
    for task, methods in METHODS.items():
        for name, method in methods.items():
            for attack, seed in product(method.attacks, SEEDS):
                yield Run(task, name, attack, seed)
    for mode, scenario, seed in product(TASK_MODES, ROTATION_SCENARIOS, SEEDS):
        yield Run("rotation", mode, scenario, seed)


def experiment_of(run):
    """The file of a run, and the keys that differ from it."""
    changes = {"seed": run.seed, "evaluation.every": 1000}
    if run.task == "rotation":
        changes |= ROTATION_SCENARIOS[run.attack] | {"coding.tasks": run.method}
        if run.attack.startswith("lookahead"):
            changes["devices.byzantine"] = devices_with_first_tasks(run.seed)
        return DIGITS_LOW, changes

    method = METHODS[run.task][run.method]
    if run.has_curve:
        changes["evaluation.every"] = EVALUATION_EVERY[run.task]
    return method.file, changes | method.changes | ATTACK_CHANGES.get(run.attack, {})


def devices_with_first_tasks(seed):
    """The devices with the tasks 0, 1 and 2 in round 0. Rotation keeps their tasks consecutive."""
    method = prepare(read_experiment_file(DIGITS_LOW)).method
    tasks, _ = draw_tasks(method, seed, round=0)
    return sorted(tasks.argsort()[:3].tolist())


def compute(run):
    """Return the CSV row of a run."""
    logging.disable(logging.WARNING)
    finished = comlad.run(*experiment_of(run), progress=False)

    summary = finished.summary
    assert ("audit" in summary) == (run.method == "audits")
    sites = summary["site_table"]
    attackers = summary.get("configured_byzantine", [])  # missing if they are redrawn
    # Count only honest devices, so that silent or excluded attackers do not look like a saving.
    payloads = np.add(summary["devices"]["up"]["payload"], summary["devices"]["down"]["payload"])
    row = run._asdict() | {
        "accuracy": f"{finished.metrics['accuracy']:.4f}",
        "rounds": summary["rounds"],
        "bytes": round(np.delete(payloads, attackers).mean()),
    }
    if "attack_success_rate" in finished.metrics:
        row["backdoor"] = f"{finished.metrics['attack_success_rate']:.4f}"
    if run.method in MAIN_METHODS:
        influences = [sites[device]["influence"] or 0 for device in attackers]
        row["influence"] = f"{sum(influences):.3f}"
    if run.has_curve:
        accuracies = finished.rounds["accuracy"].dropna()
        row["curve"] = " ".join(f"{1000 * accuracy:.0f}" for accuracy in accuracies)
    return row


def read_rows(file):
    """The rows of a results file, by run."""
    rows = {}
    for row in csv.DictReader(file.read_text().splitlines()):
        rows[Run(row["task"], row["method"], row["attack"], int(row["seed"]))] = row
    return rows


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    tasks = [*METHODS, "rotation"]
    parser.add_argument("--tasks", nargs="+", choices=tasks, default=tasks)
    parser.add_argument("--jobs", type=int, default=os.cpu_count())
    parser.add_argument("--out", type=Path, default=Path("out/frontier/results.csv"))
    options = parser.parse_args()

    if not options.out.exists():
        options.out.parent.mkdir(parents=True, exist_ok=True)
        options.out.write_text(",".join(COLUMNS) + "\n")
    finished = read_rows(options.out)
    runs = [run for run in all_runs() if run.task in options.tasks and run not in finished]

    pool = ProcessPoolExecutor(options.jobs, mp_context=get_context("spawn"))
    with pool, options.out.open("a", buffering=1) as file:
        writer = csv.DictWriter(file, COLUMNS, lineterminator="\n")
        for count, row in enumerate(pool.map(compute, runs), start=1):
            writer.writerow(row)
            print(f"{count}/{len(runs)}", *list(row.values())[:5], flush=True)


if __name__ == "__main__":
    main()
