"""Record the curves of small runs, which the advice's test_quality.py judges.

    PYTHONPATH=tests python -m support.tools.verdict_curves

The networks need PyTorch. The file contains no verdicts: the test states them.
"""

import json
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import comlad
from comlad.experiment.toml_tables import read_experiment
from comlad_server.monitoring.advice.after.grade_inputs import class_sizes, starts_untrained
from comlad_server.setup.prepare import prepare
from support.paths import RECORDED_RESULTS

CURVES = RECORDED_RESULTS / "verdict-curves.jsonl"
_NAMES = ("loss", "held_out_loss", "accuracy", "balanced_accuracy", "r2", "attack_success_rate")

Tables = dict[str, Any]


def experiment(rate: float = 0.5, rounds: int = 100, **problem: Any) -> Tables:
    return {
        "rounds": rounds,
        "devices": {"count": 10},
        "problem": {"kind": "softmax-regression", "data": "digits", "split": "iid"} | problem,
        "step": {"learning_rate": rate},
        "evaluation": {"every": rounds // 10},
    }


def attack(kind: str, **settings: Any) -> Tables:
    return {"devices": {"count": 10, "byzantine": 3}, "attack": {"kind": kind, **settings}}


def experiments(directory: Path) -> Iterator[tuple[str, Tables]]:
    mean = {"aggregator": {"kind": "mean"}}
    non_iid = experiment(split="label")
    for kind in ("sign-flip", "ipm", "zero", "alie", "backdoor"):
        yield f"non-IID, {kind}", non_iid | attack(kind)
    yield "coded, sign-flip", non_iid | attack("sign-flip") | {"coding": {"load": 3}}
    yield "median, sign-flip", non_iid | attack("sign-flip") | {"aggregator": {"kind": "median"}}
    yield "mean, sign-flip", experiment(rounds=20) | attack("sign-flip") | mean
    yield "IID, backdoor", experiment() | attack("backdoor")

    for rate in (0.001, 0.5, 5):
        yield f"MLP, rate {rate}", experiment(rate, rounds=40, kind="torch", model="mlp")
    network = experiment(0.3, rounds=60, kind="torch", model="mlp") | mean
    for value in (1, 1000):
        one_update = attack("constant", value=value, schedule={"rounds": [42]})
        yield f"MLP, one update of {value}", network | one_update
    for rate in (1e-6, 0.05, 1):
        yield f"ridge, rate {rate}", experiment(rate, 40, kind="ridge-regression", data="diabetes")

    minibatches = {"sampling": {"batch_size": 2}}
    yield "iris, noisy", experiment(3, rounds=40, data="iris") | minibatches | {"seed": 2}
    for data in ("iris", "breast-cancer", "digits"):
        tables = experiment(rounds=60, data=data)
        comlad.run(tables, out=directory / data, progress=False)
        start = {"start_from": str(directory / data), "rounds": 30}
        yield f"fine-tuning, {data}", tables | minibatches | start


def record(name: str, tables: Tables, directory: Path) -> dict[str, Any]:
    summary = comlad.run(tables, out=directory, overwrite=True, progress=False).summary
    job = prepare(read_experiment(tables))
    evaluations = [job.evaluate(job.initial_model())]
    for line in (directory / "rounds.jsonl").read_text().splitlines():
        entry = json.loads(line)
        if "loss" in entry:
            evaluations.append(entry | entry["metrics"])

    curves = {
        metric: [float(f"{each[metric]:.4g}") for each in evaluations]
        for metric in _NAMES
        if metric in evaluations[0]
    }
    return {
        "name": name,
        "starts_untrained": starts_untrained(job),
        "class_sizes": class_sizes(job),
        "recall": {label: round(share, 2) for label, share in summary.get("recall", {}).items()},
        "curves": curves,
    }


def main() -> None:
    with tempfile.TemporaryDirectory() as folder:
        directory = Path(folder)
        runs = [record(*each, directory / "run") for each in experiments(directory)]
    CURVES.write_text("".join(json.dumps(run) + "\n" for run in runs))


if __name__ == "__main__":
    main()
