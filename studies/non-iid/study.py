"""Compute the missing runs of the study, and append them to a CSV file. Needs Linux or macOS.

The runs are ordered by seed, so an interrupted study has complete results for its first seeds.
"""

import argparse
import csv
import logging
import os
from contextlib import contextmanager
from itertools import product
from pathlib import Path
from tempfile import TemporaryDirectory

import fork_server
import train
from tasks import MAIN_TASKS, RUN_VARIABLE, TASKS, VETO_TASKS, Run, federation

import comlad
from comlad.algorithms.attacks import standard_attacks

HERE = Path(__file__).parent.absolute()
SEEDS = range(5)
METRICS = ("accuracy", "worst_class", "worst_site", "first_site")
AGGREGATORS = {
    "nnm": {"kind": "trimmed-mean", "before": [{"kind": "nnm"}]},
    "clipping": {"kind": "mean", "before": [{"kind": "clipping", "limit": "median"}]},
    "fltrust": {"kind": "fltrust"},
    "validated": {"kind": "validated-weights"},
}
VETO_RULES = {
    "no-veto": {"kind": f"{HERE}/ablation.py:WithoutVeto"},
    "validated": AGGREGATORS["validated"],
}
# The epochs per round on the server's samples. With 5, they take about as many steps as a site.
TRUSTED_EPOCHS = {"fltrust": 5, "fltrust-1": 1, "fltrust-25": 25, "server-only": 5}
_DISGUISED = f"{HERE}/disguised.py:Disguised"
# The parameters were chosen on the seeds 100 to 102.
ATTACKS = {
    "sign-flip": {"kind": "sign-flip"},
    "free-riding": {"kind": "zero"},
    "opt-ipm": {"kind": "opt-ipm"},
    "vs-clipping": {"kind": _DISGUISED, "harm": "reverse"},
    "vs-nnm": {"kind": _DISGUISED, "harm": "swap", "cover": "gradient", "share": 0.1},
    "vs-fltrust": {"kind": _DISGUISED, "harm": "reverse", "cover": "training", "share": 0.5},
    "vs-validated": {"kind": _DISGUISED, "harm": "reverse", "cover": "gradient", "share": 0.3},
    "leaked": {"kind": _DISGUISED, "harm": "undo", "cover": "leaked", "share": 0.5},
}
# Only validated weights face these attacks.
VETO_ATTACKS = {
    "strike": {"kind": f"{HERE}/strikes.py:Strike"},
    "vs-veto": {"kind": f"{HERE}/strikes.py:SimulatedStrike"},
    "dead-units": {"kind": "dead-units"},
    "disguised-dead-units": {"kind": f"{HERE}/strikes.py:DisguisedDeadUnits"},
}
# These attacks need the three attackers of "mlp-10".
COLLUSIONS = {"curvature": {"kind": f"{HERE}/curvature.py:Curvature"}}
# All rules face this attack of the standard suite on "mlp-10".
BURSTS = {"late-burst": standard_attacks()["late burst"] | {"kind": f"{HERE}/strikes.py:MaxLoss"}}
SCENARIOS = ("missing-classes", "odd-site", "robust-fine-tuning")
SCENARIO_ATTACK = "vs-validated"


def runs_of(seed):
    """The oracle's attack "absent" means that it trains without the attackers' sites."""
    for task in MAIN_TASKS:
        for rule, attack in product(AGGREGATORS, ["none", *ATTACKS]):
            yield Run(task, "plain", rule, attack, seed)
        for rule in ("oracle", "server-only", "fltrust-1", "fltrust-25"):
            yield Run(task, "plain", rule, "none", seed)
        yield Run(task, "plain", "oracle", "absent", seed)
    for scenario in SCENARIOS:
        for rule, attack in product(AGGREGATORS, ["none", SCENARIO_ATTACK]):
            yield Run("mlp", scenario, rule, attack, seed)
        for attack in ("none", "absent"):
            yield Run("mlp", scenario, "oracle", attack, seed)
    for rule, attack in product(AGGREGATORS, ["none", *BURSTS]):
        yield Run("mlp-10", "plain", rule, attack, seed)
    yield from _veto_runs(seed)


def _veto_runs(seed):
    for attack in ("none", "absent"):
        yield Run("mlp-10", "plain", "oracle", attack, seed)
    for task in VETO_TASKS:
        for attack in ("none", "strike"):
            yield Run(task, "plain", "no-veto", attack, seed)
        for attack in VETO_ATTACKS:
            if task != "linear" or "dead-units" not in attack:
                yield Run(task, "plain", "validated", attack, seed)
    for rule, attack in product(VETO_RULES, COLLUSIONS):
        yield Run("mlp-10", "plain", rule, attack, seed)


def experiment_of(run, command, initial):
    task = TASKS[run.task]
    problem = {"kind": "script", "initial": initial, "evaluate": f"{HERE}/server.py:evaluate"}
    devices = {"count": task.sites, "command": command}
    experiment = {
        "seed": run.seed,
        "rounds": task.rounds,
        "preset": "fedavg",
        "problem": problem,
        "devices": devices,
        "evaluation": {"every": task.rounds},
        "aggregator": {"kind": "mean"},
    }
    if run.scenario == "robust-fine-tuning":
        experiment |= {"preset": "robust-fine-tuning", "rounds": 3 * task.rounds}
        experiment["step"] = {"learning_rate": 2.8}

    if run.rule == "server-only":
        devices["count"] = 1
        return experiment | {"script": {"trusted": 0, "trusted_epochs": TRUSTED_EPOCHS[run.rule]}}
    if run.rule == "oracle":
        devices["count"] -= len(task.attackers) if run.attack == "absent" else 0
        return experiment

    devices["tolerate"] = len(task.attackers)
    if run.attack != "none":
        devices["byzantine"] = task.attackers
        experiment["attack"] = (ATTACKS | VETO_ATTACKS | COLLUSIONS | BURSTS)[run.attack]
    if run.rule in TRUSTED_EPOCHS:
        trusted = task.sites
        devices |= {"count": task.sites + 1, "always_await": [trusted]}
        script = {"trusted": trusted, "trusted_epochs": TRUSTED_EPOCHS[run.rule]}
        return experiment | {
            "aggregator": {"kind": "fltrust", "trusted": trusted},
            "script": script,
        }
    if run.rule in VETO_RULES:
        problem["validation"] = f"{HERE}/server.py:validation_loss"
        return experiment | {"aggregator": VETO_RULES[run.rule]}
    return experiment | {"aggregator": AGGREGATORS[run.rule]}


@contextmanager
def forking_command(directory):
    """Yield a command that behaves like `python train.py`, but starts faster."""
    for name, task in TASKS.items():  # the forks inherit the libraries and the images
        task.network(0).gradient(*federation(name, "plain", 0).server)

    address = directory / "socket"
    with fork_server.serving(address, train.main):
        yield fork_server.command(address)


def compute(run, command, directory):
    os.environ[RUN_VARIABLE] = ",".join(map(str, run))
    initial = directory / "initial.safetensors"
    comlad.save_initial(TASKS[run.task].network(run.seed).model, initial)
    finished = comlad.run(experiment_of(run, command, initial), progress=False)
    return [f"{100 * finished.metrics[name]:.2f}" for name in METRICS]


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, nargs="+", default=SEEDS)
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=TASKS)
    parser.add_argument("--out", type=Path, default=Path("out/non-iid.csv"))
    options = parser.parse_args()
    logging.disable(logging.WARNING)  # most runs warn that they cap the sample counts

    if not options.out.exists():
        options.out.parent.mkdir(parents=True, exist_ok=True)
        options.out.write_text(",".join([*Run._fields, *METRICS]) + "\n")
    rows = csv.reader(options.out.read_text().splitlines()[1:])
    finished = {Run.parse(row[: len(Run._fields)]) for row in rows}
    runs = [run for seed in options.seeds for run in runs_of(seed) if run.task in options.tasks]

    with TemporaryDirectory() as scratch, forking_command(Path(scratch)) as command:
        for run in runs:
            if run in finished:
                continue
            line = ",".join([*map(str, run), *compute(run, command, Path(scratch))])
            with options.out.open("a") as file:
                print(line, file=file)
            print(line, flush=True)


if __name__ == "__main__":
    main()
