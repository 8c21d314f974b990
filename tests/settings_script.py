"""A training script that adds `run.config["step"]` to its only weight in each round.

With the argument "early", it reads the step only once, before its loop. In round 2, it waits for as
long as the file "hold" exists. Each start appends the run's id and name to the file "starts".
"""

import sys
import time
from pathlib import Path

import numpy as np

import comlad


def main() -> None:
    model = {"w": np.zeros(1)}
    with comlad.join(model, evaluate=lambda model: {"weight": model["w"].item()}) as run:
        with Path("starts").open("a", encoding="utf-8") as file:
            print(run.id, run.name, file=file)
        step = run.config["step"]

        for round in run:
            if "early" not in sys.argv:
                step = run.config["step"]
            while round.number == 2 and Path("hold").exists():
                Path("holding").touch()
                time.sleep(0.01)
            model["w"] += step
            round.send(samples=1)


if __name__ == "__main__":
    main()
