"""A script whose single weight moves by [script] rate in each round, toward an optimum at 3.

Further [script] settings:
    report: "evaluate" (default) or "local" says how the loss is reported; "none" omits it.
    limit: The loss is infinite above this weight.
    attacker: This device ignores `rate`, and moves by 1.
    gate: After the last round, the evaluation waits until this file exists.
"""

import math
import time
from pathlib import Path
from typing import Any

import numpy as np

import comlad


def new_model() -> dict[str, Any]:
    return {"w": np.zeros(1, np.float32)}


def main() -> None:
    model = new_model()
    settings: dict[str, Any] = {}

    def loss(model: dict[str, Any]) -> dict[str, float]:
        weight = float(model["w"][0])
        return {"loss": math.inf if weight > settings.get("limit", math.inf) else abs(weight - 3)}

    def evaluate(model: dict[str, Any]) -> dict[str, float]:
        settings.update(run.config)
        is_final = model["w"][0] >= run.rounds * settings["rate"]
        while is_final and "gate" in settings and not Path(settings["gate"]).exists():
            time.sleep(0.01)
        return loss(model) if settings.get("report", "evaluate") == "evaluate" else {}

    with comlad.join(model, evaluate=evaluate) as run:
        for round in run:
            model["w"] += 1 if settings.get("attacker") == run.device else settings["rate"]
            if settings.get("report") == "local":
                round.report(loss(model))
            round.send(samples=1)


if __name__ == "__main__":
    main()
