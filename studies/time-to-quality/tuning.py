"""Try settings on a seed and a text that the published runs do not use, and log them in tuning.tsv.

    python tuning.py cluster '{"step.momentum": 0.5}'     # changes to `START`
    python tuning.py baseline '{"steps": 500, "rate": 0.04}'

We chose the settings of both sides by hand, from this log.
"""

import json
import sys
from contextlib import chdir
from tempfile import TemporaryDirectory

from baseline import Baseline
from defenses import experiment
from task import HERE, TUNING_SEED, example_tables

import comlad
from comlad.system.allocator import keep_freed_memory

# The first settings that we tried. All others are those of the example, without its audits.
START = {
    "rounds": 40,
    "local.steps": 25,
    "sampling.batch_size": 16,
    "local.optimizer.learning_rate": 0.02,
    "step.momentum": 0.7,
    "problem.model": "task.py:plain",
}


def train(tables: dict, changes: dict, **options) -> float:
    """Return the final loss of a run without audits, so that an attack always escapes."""
    tables = {name: table for name, table in tables.items() if name != "audit"}
    changes = {"seed": TUNING_SEED, "problem.test": "task.py:tuning_text"} | changes
    with chdir(HERE):
        run = comlad.run(tables, changes, engine="inprocess", progress=False, **options)
    return run.summary["metrics"]["held_out_loss"]


def loss_after_opening(changes: dict) -> float:
    """Train after five short rounds without attackers, as if every update had been audited."""
    opening = {"rounds": 5, "local.steps": 3, "local.optimizer.linear_decay": False}
    with TemporaryDirectory() as directory:
        train(example_tables(), START | opening, out=directory)
        return train(example_tables(), START | {"start_from": directory} | changes)


SIDES = {
    "baseline": lambda settings: Baseline(**settings).final_loss(TUNING_SEED),
    "cluster": lambda changes: train(example_tables(), START | changes),
    "opening": loss_after_opening,
    "low-bandwidth": lambda changes: train(experiment("low-bandwidth"), changes),
}


def main() -> None:
    keep_freed_memory()
    side, *trials = sys.argv[1:]
    for trial in trials:
        settings = json.loads(trial)
        loss = SIDES[side](settings)
        with (HERE / "tuning.tsv").open("a") as file:
            print(side, json.dumps(settings), f"{loss:.4f}", sep="\t", file=file)


if __name__ == "__main__":
    main()
