"""Measure how often the summary names a broken site, and how often it names a healthy one.

Every run trains real `comlad.join` scripts in the in-process engine. This benchmark requires Linux
and the Debian package dataset-fashion-mnist. It writes the tables of its report in lab/studies.
"""

import argparse
import json
import logging
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import comlad
from bench import fork_server
from bench.broken_sites import script, tables
from bench.broken_sites.scenarios import AGGREGATORS, FAULTS, Scenario, dataset, initial_model
from bench.broken_sites.tables import Result
from bench.harness import markdown, with_table
from comlad.errors import RoundError

_PAGE = Path(__file__).resolve().parents[3] / "lab/studies/broken-sites/README.md"
_ROUNDS = 20
_FIRST_SEED = 3000  # the thresholds were chosen on lower seeds
# The number of seeds for each fault.
_SEED_COUNTS = dict(zip(("", *FAULTS), (240, 180, 90, 60, 40), strict=True))


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.broken_sites", description=__doc__)
    parser.add_argument("--first-seed", type=int, default=_FIRST_SEED)
    parser.add_argument("--seeds", type=int, help="run at most this many seeds, and only print")
    parser.add_argument("--log", type=Path, help="write each run's result to this .jsonl file")
    options = parser.parse_args()

    scenarios = [
        Scenario.draw(options.first_seed + offset, fault)
        for fault, count in _SEED_COUNTS.items()
        for offset in range(min(count, options.seeds or count))
    ]
    results = list(_run_all(scenarios))
    if options.log:
        options.log.write_text("".join(json.dumps(result) + "\n" for result in results))

    page = _PAGE.read_text("utf-8")
    for title, rows in tables.TABLES.items():
        table = markdown(rows(results))
        page = with_table(page, title, table)
        print(f"{title}\n\n{table}\n")
    if options.seeds is None and options.first_seed == _FIRST_SEED:
        _PAGE.write_text(page, "utf-8")


def _run_all(scenarios: list[Scenario]) -> Iterator[Result]:
    logging.disable(logging.WARNING)
    for scenario in scenarios:
        dataset(scenario.task)  # the forks inherit the cached data

    with TemporaryDirectory() as name, fork_server.serving(Path(name, "socket"), _train):
        for scenario in scenarios:
            yield _run(scenario, Path(name))


def _train(fields: list[Any]) -> None:
    script.train(Scenario(*fields))


def _run(scenario: Scenario, directory: Path) -> Result:
    initial = directory / "initial.safetensors"
    comlad.save_initial(initial_model(scenario), initial)
    experiment = {
        "seed": scenario.seed,
        "rounds": _ROUNDS,
        "preset": "fedavg",
        "devices": {
            "count": scenario.sites,
            "tolerate": 0 if scenario.aggregator == "mean" else scenario.sites // 5,
            "command": fork_server.command(directory / "socket", scenario),
        },
        "problem": {"kind": "script", "initial": str(initial), "weights": scenario.weights},
        "aggregator": AGGREGATORS[scenario.aggregator],
    }
    out = directory / "out"
    with suppress(RoundError):  # a broken site can stop a run, which still has a summary
        comlad.run(experiment, out=out, overwrite=True, progress=False)

    summary = json.loads((out / "summary.json").read_text("utf-8"))
    claims = [summary["claimed"].get(str(device), {}) for device in range(scenario.sites)]
    return Result(
        scenario,
        concerns=[row["concern"] for row in summary["site_table"]],
        losses=[claim.get("metrics", {}).get("loss") for claim in claims],
    )


if __name__ == "__main__":
    main()
