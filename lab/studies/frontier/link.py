"""Time real processes on emulated LTE links, under sign flipping. Run this on an idle machine.

Each run stops at the round in which its method reaches the task's target accuracy, according to the
in-process results of study.py. Both engines compute the same models.
"""

import argparse
import csv
import logging
import time
from itertools import product
from pathlib import Path

from report import TARGETS, Results
from study import MAIN_METHODS, METHODS

import comlad

SEEDS = range(3)
COLUMNS = ("task", "method", "seed", "rounds", "seconds", "total_seconds", "tcp", "setup")


def measure(results, task, method, seed):
    """Return the CSV row of one run. Bytes are per device, in both directions."""
    rounds = results.rounds_to(TARGETS[task], task, method, ["sign-flip"])
    changes = {
        "seed": seed,
        "rounds": rounds,
        "step.cosine": results.rounds(task, method),  # keep the schedule of the whole run
        "evaluation.every": rounds,
        "network.profile": "lte",
    }

    start = time.perf_counter()
    finished = comlad.run(METHODS[task][method].file, changes, engine="processes", progress=False)
    total_seconds = time.perf_counter() - start

    summary = finished.summary
    device_count = summary["experiment"]["devices"]["count"]
    assert summary["faults"]["missing"] == 0
    return {
        "task": task,
        "method": method,
        "seed": seed,
        "rounds": rounds,
        "seconds": f"{finished.rounds['seconds'].iloc[-1]:.2f}",  # the column is cumulative
        "total_seconds": f"{total_seconds:.1f}",
        "tcp": sum(layers["tcp"] for layers in summary["bytes"].values()) // device_count,
        "setup": sum(layers["tcp"] for layers in summary["setup"].values()) // device_count,
    }


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=Path, help="contains results.csv, and receives link.csv")
    directory = parser.parse_args().directory
    logging.disable(logging.WARNING)

    results = Results(directory / "results.csv")
    with (directory / "link.csv").open("w", buffering=1) as file:
        writer = csv.DictWriter(file, COLUMNS, lineterminator="\n")
        writer.writeheader()
        # The methods alternate, so that a change in the machine's speed affects both.
        for task, seed, method in product(METHODS, SEEDS, MAIN_METHODS):
            row = measure(results, task, method, seed)
            writer.writerow(row)
            print(*row.values(), flush=True)


if __name__ == "__main__":
    main()
