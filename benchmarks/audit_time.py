"""Time audits with real processes whose gradients sleep, so that they do not compete for cores.

The server is as fast as a device, and the devices have no state. The late attacker starts after
three quarters of the rounds. Audits are random, so its delay varies by a few rounds.
"""

import argparse
from typing import Any

import comlad
from benchmarks.problems import slow_problem


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--devices", type=int, default=10)
    parser.add_argument("--rounds", type=int, default=100)
    options = parser.parse_args()

    tables = {
        "rounds": options.rounds,
        "devices": {"count": options.devices, "tolerate": 1},
        "problem": {"kind": f"{slow_problem.__file__}:SlowProblem"},
        "aggregator": {"kind": "mean", "before": [{"kind": "arc"}]},
        "step": {"learning_rate": 0.01},
    }
    late_attack = {
        "devices.byzantine": 1,
        "attack.kind": "sign-flip",
        "attack.schedule.first": options.rounds * 3 // 4,
    }
    variants: dict[str, dict[str, Any]] = {
        "no audits": {},
        "default audits": {"audit": {}},
        "default audits, late attacker": {"audit": {}, **late_attack},
    }

    print("| run | seconds | ratio |\n|---|--:|--:|")
    times = []
    for name, changes in variants.items():
        run = comlad.run(tables, changes, engine="processes", progress=False)
        times.append(run.summary["wall_seconds"])
        print(f"| {name} | {times[-1]:.1f} | {times[-1] / times[0]:.2f} |", flush=True)


if __name__ == "__main__":
    main()
