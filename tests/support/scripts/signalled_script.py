"""A training script that logs its signals, and saves slowly after a termination.

It appends to the file "signals", and creates "started", "training-ROUND", "saving" and "saved". It
waits for the file "train" in round 1, and for "save" before it has saved. With the argument
"early", it never joins.
"""

import signal
import sys
import time
from pathlib import Path

import numpy as np

import comlad

TERMINATIONS = {"SIGTERM", "SIGINT", "SIGHUP"}
received: set[str] = set()


def note(number: int, _: object) -> None:
    name = signal.Signals(number).name
    received.add(name)
    with Path("signals").open("a") as file:
        print(name, file=file)


def wait_for(name: str) -> None:
    while not Path(name).exists():
        time.sleep(0.01)


def train() -> None:
    model = {"w": np.zeros(2)}
    with comlad.join(model) as run:
        for round in run:
            Path(f"training-{round.number}").touch()
            if round.number == 1:
                wait_for("train")
            model["w"] += 1
            round.send(samples=1)
            if received & TERMINATIONS:
                break


if __name__ == "__main__":
    for name in (*TERMINATIONS, "SIGUSR1"):
        signal.signal(signal.Signals[name], note)
    Path("started").touch()
    if "early" in sys.argv:
        wait_for("signals")
    else:
        train()
    Path("saving").touch()
    wait_for("save")
    Path("saved").touch()
