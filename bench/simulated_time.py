"""Compare the simulated clock with real processes on emulated links without loss. Requires Linux.

Each of four devices needs 0.1 s for a gradient; in the asynchronous run, one needs 1 s. The exit
status is 1 if a simulated time differs from the measured time by more than 30%.
"""

import argparse
import sys
from typing import Any

import comlad

_KEEP = {"kind": "random-sparsification", "keep": 0.3, "index": "seeded"}
_SLOW = {"slow": {"devices": 0, "compute_s": 1}}
_METHODS: dict[str, dict[str, Any]] = {
    "dense": {},
    "Com-LAD, load 2, 4-bit downlink": {"coding.load": 2, "downlink.bits": 4, "compressor": _KEEP},
    "cached updates, one straggler": {"devices.max_staleness": 20, "network.groups": _SLOW},
}
_MAX_ERROR = 0.3


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--parameters", type=int, default=1000, metavar="Q")
    options = parser.parse_args()

    print("| link | method | emulated | simulated | difference |\n|---|---|--:|--:|--:|")
    errors = []
    for profile in ("dsl", "lte", "satellite"):
        tables = {
            "rounds": 12,
            "devices": {"count": 4},
            "step": {"learning_rate": 1e-8},
            "problem": {"kind": "linear-regression", "dimension": options.parameters},
            "network": {"profile": profile, "compute_s": 0.1},
        }
        for name, changes in _METHODS.items():
            emulation = comlad.run(tables, changes, engine="processes", progress=False)
            simulation = comlad.run(tables, changes, engine="inprocess", progress=False)
            measured = emulation.summary["wall_seconds"]
            simulated = simulation.summary["simulated_seconds"]
            error = simulated / measured - 1
            errors.append(abs(error))

            times = f"{measured:.2f} s | {simulated:.2f} s | {error:+.0%}"
            print(f"| {profile} | {name} | {times} |", flush=True)
    return 1 if max(errors) > _MAX_ERROR else 0


if __name__ == "__main__":
    sys.exit(main())
