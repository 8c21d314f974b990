"""Compare the simulated clock with real processes on emulated links without loss. Requires Linux.

    python -m bench.simulated_time [--parameters Q]

Each of four devices needs 0.1 s for a gradient; in the asynchronous run, one needs 1 s. The exit
status is 1 if a simulated time differs from the measured time by more than 30%.
"""

import argparse
import sys
from functools import partial
from itertools import product
from typing import Any

import comlad

_PROFILES = "dsl", "lte", "satellite"
_KEEP = {"kind": "random-sparsification", "keep": 0.3, "index": "seeded"}
_SLOW = {"slow": {"devices": 0, "compute_s": 1}}
_METHODS: dict[str, dict[str, Any]] = {
    "dense": {},
    "Com-LAD, load 2, 4-bit downlink": {"coding.load": 2, "downlink.bits": 4, "compressor": _KEEP},
    "cached updates, one straggler": {"devices.max_staleness": 20, "network.groups": _SLOW},
}


def _main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--parameters", type=int, default=1000, metavar="Q")
    options, errors = parser.parse_args(), []
    print("| link | method | emulated | simulated | difference |\n|---|---|--:|--:|--:|")
    for profile, (name, changes) in product(_PROFILES, _METHODS.items()):
        tables = {
            "rounds": 12,
            "devices": {"count": 4},
            "problem": {"kind": "linear-regression", "dimension": options.parameters},
            "step": {"learning_rate": 1e-8},
            "network": {"profile": profile, "compute_s": 0.1},
        }
        run = partial(comlad.run, tables, changes, progress=False)
        measured = run(engine="processes").summary["wall_seconds"]
        simulated = run(engine="inprocess").summary["simulated_seconds"]
        errors.append(simulated / measured - 1)
        times = f"{measured:.2f} s | {simulated:.2f} s | {errors[-1]:+.0%}"
        print(f"| {profile} | {name} | {times} |", flush=True)
    sys.exit(max(map(abs, errors)) > 0.3)


if __name__ == "__main__":
    _main()
