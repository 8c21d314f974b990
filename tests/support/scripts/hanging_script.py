"""In round 1, device 0 skips, and device 1 hangs until the file in the first argument exists."""

import sys
import time
from pathlib import Path

import numpy as np

import comlad

model = {"w": np.zeros(4, np.float32)}
with comlad.join(model, evaluate=lambda model: {"loss": 1 / (1 + float(model["w"][0]))}) as run:
    for round in run:
        model["w"] += [1, run.device, 0, 0]
        if round.number == 1 and run.device == 0:
            round.skip()
            continue
        while round.number == 1 and run.device == 1 and not Path(sys.argv[1]).exists():
            time.sleep(0.05)
        round.send()
