"""A user's script with momentum, a schedule, a random generator and a private head, in numpy.

Each argument is a fault, "KIND:DEVICE:ROUND", which happens once in a directory. The final model is
saved as final-DEVICE.npz.
"""

import os
import signal
import sys
import time
from pathlib import Path
from typing import Any

import numpy as np

import comlad

KEEP_LOCAL = ["head"]


class Schedule:
    def __init__(self) -> None:
        self.rate = 0.05

    def step(self) -> None:
        self.rate *= 0.8

    def state_dict(self) -> dict[str, float]:
        return {"rate": self.rate}

    def load_state_dict(self, state: dict[str, float]) -> None:
        self.rate = state["rate"]


def new_model() -> dict[str, Any]:
    return {"body": np.zeros(256, np.float32), "head": np.zeros(1)}


def has_fault(kind: str, device: int, round: object) -> bool:
    fault = f"{kind}:{device}:{round}"
    marker = Path(fault.replace(":", "-"))
    if fault not in sys.argv or marker.exists():
        return False
    marker.touch()
    return True


def wait_if_asked(device: int, round: object) -> None:
    for kind, signal_file in (("wait", "continue"), ("pause", "pause-is-over")):
        if has_fault(kind, device, round):
            while not Path(signal_file).exists():
                time.sleep(0.01)


def main() -> None:
    model = new_model()
    schedule = Schedule()
    rng = np.random.default_rng(0)
    state: dict[str, Any] = {"schedule": schedule, "rng": rng, "rounds": []}
    if "changed" in sys.argv:
        state["extra"] = np.zeros(3)

    with comlad.join(model, keep_local=KEEP_LOCAL, state=state) as run:
        for round in run:
            errors = model["body"] + model["head"] - rng.normal(run.device, size=256)
            state["momentum"] = 0.9 * state.get("momentum", 0.0) + errors
            model["body"] -= schedule.rate * state["momentum"]
            model["head"] -= schedule.rate * errors.mean()
            wait_if_asked(run.device, round.number)

            if has_fault("skip", run.device, round.number):
                round.skip()
            else:
                round.send(samples=10)
            if has_fault("kill", run.device, round.number):
                os.kill(os.getpid(), signal.SIGKILL)
            schedule.step()
            state["rounds"].append(round.number)

        wait_if_asked(run.device, "final")
        if has_fault("kill", run.device, "final"):
            os.kill(os.getpid(), signal.SIGKILL)
    np.savez(f"final-{run.device}.npz", rounds=state["rounds"], **model)


if __name__ == "__main__":
    main()
