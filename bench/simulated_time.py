"""Compare the simulated clock with real processes on emulated links without loss. Requires Linux.

Each of four devices needs 0.1 s for a gradient; in the asynchronous run, one needs 1 s. The exit
status is 1 if a simulated time differs from the measured time by more than 30%.
"""

import argparse
import sys
from functools import partial
from itertools import product
from typing import Any

import comlad

_KEEP = {"kind": "random-sparsification", "keep": 0.3, "index": "seeded"}
_SLOW = {"slow": {"devices": 0, "compute_s": 1}}
_METHODS: dict[str, dict[str, Any]] = {
    "dense": {},
    "Com-LAD, load 2, 4-bit downlink": {"coding.load": 2, "downlink.bits": 4, "compressor": _KEEP},
    "cached updates, one straggler": {"devices.max_staleness": 20, "network.groups": _SLOW},
}

if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--parameters", type=int, default=1000, metavar="Q")
    problem = {"kind": "linear-regression", "dimension": parser.parse_args().parameters}
    errors = []
    tables = {"rounds": 12, "devices": {"count": 4}, "step": {"learning_rate": 1e-8}}
    print("| link | method | emulated | simulated | difference |\n|---|---|--:|--:|--:|")
    for profile, (name, changes) in product(("dsl", "lte", "satellite"), _METHODS.items()):
        setting = {"problem": problem, "network": {"profile": profile, "compute_s": 0.1}}
        run = partial(comlad.run, tables | setting, changes, progress=False)
        measured = run(engine="processes").summary["wall_seconds"]
        simulated = run(engine="inprocess").summary["simulated_seconds"]
        errors.append(simulated / measured - 1)
        times = f"{measured:.2f} s | {simulated:.2f} s | {errors[-1]:+.0%}"
        print(f"| {profile} | {name} | {times} |", flush=True)
    sys.exit(max(map(abs, errors)) > 0.3)
