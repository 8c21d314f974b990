"""A user's script for gradient coding: one SGD step on the least-squares loss of its subsets.

Subset k is row k of data.npz. Each argument switches on a habit, and "HABIT:DEVICE" does so for one
device. The script appends each round's number, seed and subsets to rounds-DEVICE.jsonl.
"""

import json
import sys
import time
from pathlib import Path

import numpy as np

import comlad

LEARNING_RATE = 0.01
DIMENSION = 4


def main(arguments: list[str]) -> None:
    with np.load("data.npz") as data:
        features, labels = data["features"], data["targets"]
    model = {"w": np.zeros(DIMENSION)}

    with comlad.join(model) as run:
        habits = {argument.removesuffix(f":{run.device}") for argument in arguments}
        subsets = [run.device]
        for index, round in enumerate(run):
            if "skip" in habits and round.number == 1:
                round.skip()
                continue
            while "hold" in habits and round.number == 2 and Path("hold").exists():
                Path("holding").touch()
                time.sleep(0.01)
            if "ignore" not in habits and not ("read-once" in habits and index > 0):
                subsets = round.subsets
            with Path(f"rounds-{run.device}.jsonl").open("a") as log:
                print(json.dumps([round.number, round.seed, subsets]), file=log)

            errors = features[subsets] @ model["w"] - labels[subsets]
            model["w"] -= LEARNING_RATE * errors @ features[subsets] / len(subsets)
            round.send()


if __name__ == "__main__":
    main(sys.argv[1:])
