"""A training script that adds `run.config["step"]` to its only weight in each round.

With the argument "early", it reads the step only once, before its loop, and keeps it in its state.
With "decay", it also halves the step after each round. With "accept", it accepts a changed step,
and applies it to the restored state. In round 2, it waits for as long as the file "hold" exists.
Each start appends the run's id and name to the file "starts". If the file "edited" exists, the
state has a different structure.
"""

import sys
import time
from pathlib import Path
from typing import Any

import numpy as np

import comlad


def evaluate(model: dict[str, Any]) -> dict[str, float]:
    return {"weight": model["w"].item()}


def main() -> None:
    model = {"w": np.zeros(1)}
    state: dict[str, Any] = {}
    if Path("edited").exists():
        state["control"] = np.zeros(3)
    accepted = ["script.step"] if "accept" in sys.argv else []
    with comlad.join(model, evaluate=evaluate, state=state, accept_changes=accepted) as run:
        with Path("starts").open("a", encoding="utf-8") as file:
            print(run.id, run.name, file=file)
        if "early" in sys.argv:
            state["step"] = run.config["step"]

        for round in run:
            if "early" not in sys.argv or (accepted and round.restored):
                state["step"] = run.config["step"]
            while round.number == 2 and Path("hold").exists():
                Path("holding").touch()
                time.sleep(0.01)
            model["w"] += state["step"]
            round.send(samples=1)
            if "decay" in sys.argv:
                state["step"] /= 2


if __name__ == "__main__":
    main()
