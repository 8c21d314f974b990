"""Measure how the server's memory and CPU time grow with the number of sites.

The units and the workload are those of `bench.large_models`. This benchmark requires Linux.
"""

import argparse
from pathlib import Path

from bench.harness import Rows, describe_machine, markdown
from bench.large_models import Workload, measure

_CHECKOUT = Path(__file__).resolve().parents[2]
_COSTS = (
    "server: memory during rounds, models",
    "server: memory, models",
    "server: CPU time, ns",
    "server: disk, models",
)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.large_server", description=__doc__)
    parser.add_argument("--baseline", type=Path, help="a built checkout to measure side by side")
    parser.add_argument("--preset", default="robust-fine-tuning")
    parser.add_argument("--millions", type=int, default=20, help="of parameters")
    parser.add_argument("--sites", type=int, nargs="+", default=[1, 3, 7])
    parser.add_argument("--rounds", type=int, default=6)
    parser.add_argument("--checkpoint-every", type=int, default=50)
    parser.add_argument("--set", action="append", default=[], metavar="KEY=VALUE")
    options = parser.parse_args()
    print(f"{markdown(_rows(options))}\n\n{describe_machine()}")


def _rows(options: argparse.Namespace) -> Rows:
    checkouts = {"this checkout": _CHECKOUT}
    if options.baseline is not None:
        checkouts["baseline"] = options.baseline.resolve()

    yield options.preset, "sites", *(cost.removeprefix("server: ") for cost in _COSTS)
    for sites in options.sites:
        workload = Workload(
            preset=options.preset,
            tensors=options.millions,
            sites=sites,
            rounds=options.rounds,
            checkpoint_every=options.checkpoint_every,
            overrides=options.set,
        )
        for name, checkout in checkouts.items():
            costs = measure(workload, checkout)
            yield name, sites, *(costs[cost] for cost in _COSTS)


if __name__ == "__main__":
    main()
