"""A user's script for runs with overlap. It logs the weights that it trains from and evaluates.

With the argument "skip", device 1 skips round 2. With "leave", it leaves after its last update.
"""

import json
import sys
from pathlib import Path
from typing import Any

import numpy as np

import comlad


def new_model() -> dict[str, Any]:
    return {"weight": np.zeros(4)}


def change_of(device: int, round: int) -> float:
    return (1 + device) * 2.0**-round


def main() -> None:
    model = new_model()
    state: dict[str, Any] = {"rounds": [], "evaluations": 0}
    starts = {}

    def evaluate(model: dict[str, Any]) -> dict[str, float]:
        state["evaluations"] += 1
        return {"weight": model["weight"][0]}

    with comlad.join(model, evaluate=evaluate, state=state) as run:
        for round in run:
            starts[round.number] = model["weight"][0]
            round.report({"start": model["weight"][0]})
            model["weight"] += change_of(run.device, round.number)
            state["rounds"].append(round.number)
            if "skip" in sys.argv and (run.device, round.number) == (1, 2):
                round.skip()
            else:
                round.send(samples=1)
            if "leave" in sys.argv and run.device == 1 and round.number == run.rounds - 1:
                break
    Path(f"site-{run.device}.json").write_text(json.dumps({"starts": starts, **state}))


if __name__ == "__main__":
    main()
