"""Compute the runs that results.csv lacks, and append them to it."""

import csv
import json
from contextlib import chdir
from typing import NamedTuple

from baseline import BASELINES
from defenses import ATTACKS, DEFENSES, experiment, shortened, with_attack
from task import HERE, SEEDS, TUNING_SEED

import comlad
from comlad.system.allocator import keep_freed_memory

RESULTS = HERE / "results.csv"
COLUMNS = ["size", "method", "attack", "seed", "loss", "simulated_seconds", "rounds", "caught"]
BASELINE_BY_NAME = {baseline.name: baseline for baseline in BASELINES}
# The worst lasting attack of the short runs. Audits remove them all, and need no ranking.
FULL_SIZE_ATTACKS = {
    "audits": ("oppose", "early burst"),
    "NNM + trimmed mean": ("oppose",),
    "validated weights": ("dead-units",),
    "low-bandwidth": ("oppose",),
}
# These got only the first seed, to save time.
SINGLE_RUNS = {
    "audits": ("escaped early burst", "honest until the strike"),
    "NNM + trimmed mean": ("last-round strike",),
}


class Run(NamedTuple):
    size: str  # "full", "short" for ranking the attacks, "timing" without a loss, or "one machine"
    method: str
    attack: str
    seed: int


def all_runs() -> list[Run]:
    runs = [Run("one machine", name, "none", seed) for name in BASELINE_BY_NAME for seed in SEEDS]
    for defense in DEFENSES:
        if defense != "audits":
            runs += [Run("short", defense, attack, TUNING_SEED) for attack in ["none", *ATTACKS]]
        for attack in ["none", *FULL_SIZE_ATTACKS[defense]]:
            runs += [Run("full", defense, attack, seed) for seed in SEEDS]
        runs += [Run("full", defense, attack, SEEDS[0]) for attack in SINGLE_RUNS.get(defense, ())]
    runs += [Run("timing", "audits", "rollback relay", seed) for seed in SEEDS]
    return runs


def compute(run: Run) -> dict:
    """The row of a run. Its time is modeled from costs.json, and includes the setup."""
    costs = json.loads((HERE / "costs.json").read_text())
    if run.size == "one machine":
        baseline = BASELINE_BY_NAME[run.method]
        seconds = baseline.steps * costs[baseline.step_name]
        return run._asdict() | {"loss": baseline.final_loss(run.seed), "simulated_seconds": seconds}

    tables = with_attack(experiment(run.method), run.attack)
    changes = {"seed": run.seed, "evaluation.every": 1000}
    if run.size == "short":
        summary = train(shortened(tables), changes)
        return run._asdict() | {"loss": summary["metrics"]["held_out_loss"]}

    changes |= {
        "problem.split_among": "all",  # the attackers' share of the text is lost
        "network.profile": "lte",
        "network.compute_s": costs[f"{run.method}: compute_s"],
        "network.server.aggregate_s": costs[f"{run.method}: aggregate_s"],
    }
    if run.size == "timing":  # one small step is charged like all steps of a round
        changes["network.compute_s"] *= tables["local"]["steps"]
        changes |= {"local.steps": 1, "sampling.batch_size": 1}
        summary = train(tables, changes)
        return run._asdict() | {key: summary[key] for key in ("simulated_seconds", "rounds")}

    summary = train(tables, changes)
    return run._asdict() | {
        "loss": summary["metrics"]["held_out_loss"],
        "simulated_seconds": summary["simulated_setup_seconds"] + summary["simulated_seconds"],
        "rounds": summary["rounds"],
        "caught": len(summary.get("audit", {}).get("caught", [])),
    }


def train(tables: dict, changes: dict) -> dict:
    with chdir(HERE):
        return comlad.run(tables, changes, engine="inprocess", progress=False).summary


def read_results() -> dict[Run, dict]:
    with RESULTS.open() as file:
        rows = list(csv.DictReader(file))
    return {Run(row["size"], row["method"], row["attack"], int(row["seed"])): row for row in rows}


def add_missing(runs: list[Run]) -> None:
    keep_freed_memory()
    if not RESULTS.exists():
        RESULTS.write_text(",".join(COLUMNS) + "\n")
    for run in runs:
        if run not in read_results():
            row = compute(run)
            with RESULTS.open("a") as file:
                csv.DictWriter(file, COLUMNS, lineterminator="\n").writerow(row)
            print(row, flush=True)


if __name__ == "__main__":
    add_missing(all_runs())
