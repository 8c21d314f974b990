"""Compute the runs that results.csv lacks, and append them to it."""

import csv
import json
from contextlib import chdir
from typing import NamedTuple

from baseline import BASELINES, LONG_BASELINES
from defenses import (
    ATTACKS,
    DEFENSES,
    LASTING_ATTACKS,
    LONG_AUDITS,
    UNTIMED_DEFENSES,
    experiment,
    shortened,
    with_attack,
)
from task import HERE, SEEDS, TUNING_SEED

import comlad
from comlad.experiment.toml_tables import read_experiment
from comlad.system.allocator import keep_freed_memory
from comlad_cli.engines.inprocess.simulation import Simulation
from comlad_server.setup.prepare import prepare

RESULTS = HERE / "results.csv"
COLUMNS = ["size", "method", "attack", "seed", "loss", "simulated_seconds", "rounds", "caught"]
BASELINE_BY_NAME = {baseline.name: baseline for baseline in (*BASELINES, *LONG_BASELINES)}
# The worst lasting attack of the short runs. Audits catch them all in the same rounds.
FULL_SIZE_ATTACKS = {
    "audits": ("oppose",),
    "NNM + trimmed mean": ("oppose",),
    "validated weights": ("dead-units",),
    "low-bandwidth": ("oppose",),
}
# These got only the first seed, to save time.
SINGLE_RUNS = {
    "audits": ("late burst, alarm only",),
    "NNM + trimmed mean": ("last-round strike", "late burst"),
}
KEPT_FOR_TIMING = ("rounds", "devices", "aggregator", "audit", "attack", "evaluation")
TINY_TASK = {
    "problem": {"kind": "softmax-regression", "data": "digits", "split": "iid"},
    "step": {"learning_rate": 0.5},
}
EXCHANGE_MS = 160  # about the time that the example's messages spend on the link


class Run(NamedTuple):
    # "full", "one machine", "timing" without a loss, "untimed" without a time, or "short" and
    # "until caught" to rank attacks
    size: str
    method: str
    attack: str
    seed: int


def all_runs() -> list[Run]:
    runs = [Run("one machine", each.name, "none", seed) for each in BASELINES for seed in SEEDS]
    runs += [Run("one machine", each.name, "none", SEEDS[0]) for each in LONG_BASELINES]
    for attack in LASTING_ATTACKS:
        runs += [Run("until caught", "audits", attack, seed) for seed in SEEDS]
    for defense in DEFENSES:
        if defense != "audits":
            runs += [Run("short", defense, attack, TUNING_SEED) for attack in ["none", *ATTACKS]]
        for attack in ["none", *FULL_SIZE_ATTACKS[defense]]:
            runs += [Run("full", defense, attack, seed) for seed in SEEDS]
        runs += [Run("full", defense, attack, SEEDS[0]) for attack in SINGLE_RUNS.get(defense, ())]
    for attack in ["none", *FULL_SIZE_ATTACKS["audits"]]:
        runs.append(Run("full", LONG_AUDITS, attack, SEEDS[0]))
    runs += [Run("timing", "audits", "rollback relay", seed) for seed in SEEDS]
    runs += [Run("untimed", defense, "late burst", SEEDS[0]) for defense in UNTIMED_DEFENSES]
    return runs


def compute(run: Run) -> dict:
    """The row of a run. Its time is modeled from costs.json, and includes the setup."""
    costs = json.loads((HERE / "costs.json").read_text())
    if run.size == "one machine":
        baseline = BASELINE_BY_NAME[run.method]
        seconds = baseline.steps * costs[baseline.step_name]
        return run._asdict() | {"loss": baseline.final_loss(run.seed), "simulated_seconds": seconds}

    tables = with_attack(experiment(run.method), run.attack)
    changes = {"seed": run.seed}
    if run.size == "until caught":
        return run._asdict() | {"rounds": discarded_rounds(shortened(tables), run.seed)}
    if run.size == "short":
        summary = train(shortened(tables), changes)
        return run._asdict() | {"loss": summary["metrics"]["held_out_loss"]}

    changes["problem.split_among"] = "all"  # the attackers' share of the text is lost
    if run.size == "untimed":
        return run._asdict() | {"loss": train(tables, changes)["metrics"]["held_out_loss"]}

    changes |= {
        "network.profile": "lte",
        "network.compute_s": costs[f"{run.method}: compute_s"],
        "network.server.aggregate_s": costs[f"{run.method}: aggregate_s"],
    }
    if run.size == "timing":  # a tiny model is charged like the real one
        changes["network.compute_s"] *= tables["local"]["steps"]
        changes["network.rtt_ms"] = EXCHANGE_MS
        tables = {name: tables[name] for name in KEPT_FOR_TIMING} | TINY_TASK
        summary = train(tables, changes)
        return run._asdict() | {key: summary[key] for key in ("simulated_seconds", "rounds")}

    summary = train(tables, changes)
    return run._asdict() | {
        "loss": summary["metrics"]["held_out_loss"],
        "simulated_seconds": summary["simulated_setup_seconds"] + summary["simulated_seconds"],
        "rounds": summary["rounds"],
        "caught": len(summary.get("audit", {}).get("caught", [])),
    }


def discarded_rounds(tables: dict, seed: int) -> int:
    """The number of rounds that are lost until the audits have removed all attackers."""
    changes = {"seed": seed, "rounds": 40, "local": tables["local"] | {"steps": 3}}
    simulation = Simulation(prepare(read_experiment(tables | changes, HERE)))
    session = simulation.session
    while len(session.coordinator.roster.banned) < tables["devices"]["byzantine"]:
        simulation.run_round()
    return session.state.round + 1  # the next round ends with the rollback to round 0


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
