"""Measure the speed of comlad, and write docs/speed.md.

python -m bench [--quick] [--only TOPIC ... | --resume] [--baseline PYTHON] [--out docs/speed.md]

About a quarter of an hour on two cores, of which nothing else should make use; two minutes with
--quick. Each topic runs in a process of its own, and its table is kept in out/bench. The page is
written after each topic, with the latest table of every topic that has one.
"""

import argparse
import sys
import time
import traceback
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from multiprocessing import get_context
from pathlib import Path

from bench import (
    aggregators,
    audits,
    fine_tuning,
    hostile,
    joining,
    large_models,
    many_devices,
    networks,
    privacy,
    rounds,
    simulation,
)
from bench.page import Machine, Topic, keep_topic, page_of

_TOPICS: dict[str, Callable[..., Topic]] = {
    "rounds": rounds.measure,
    "one-process": simulation.measure,
    "many-devices": many_devices.measure,
    "large-models": large_models.measure,
    "few-bits": large_models.measure_few_bits,
    "memory": large_models.measure_memory,
    "networks": networks.measure,
    "fine-tuning": fine_tuning.measure,
    "aggregators": aggregators.measure,
    "audits": audits.measure,
    "hostile": hostile.measure,
    "joining": joining.measure,
    "privacy": privacy.measure,
}
_NOT_QUICK = ("few-bits", "memory", "networks", "fine-tuning")
_WITH_GOALS = ("large-models", *_NOT_QUICK)


def _main() -> None:
    options, machine = _parser().parse_args(), Machine.here()
    directory = Path("out", "bench-quick" if options.quick else "bench")
    files = {name: directory / f"{name}.json" for name in _TOPICS}
    usual = [name for name in _TOPICS if not (options.quick and name in _NOT_QUICK)]
    topics = _TOPICS | {"few-bits": partial(_TOPICS["few-bits"], baseline=options.baseline)}
    chosen = [
        name for name in options.only or usual if not options.resume or not files[name].exists()
    ]

    def write_page() -> None:
        if options.out and (kept := [file for file in files.values() if file.exists()]):
            options.out.write_text(page_of(kept), "utf-8")

    for name in chosen:  # so that --resume knows what an interrupted call has left
        files[name].unlink(missing_ok=True)
    # Those with goals first, in case the call is interrupted.
    for name in sorted(chosen, key=lambda name: name not in _WITH_GOALS):
        started = time.monotonic()
        try:
            with ProcessPoolExecutor(1, get_context("spawn")) as process:
                topic = process.submit(topics[name], options.quick).result()
        except Exception:  # the other topics can still be measured
            traceback.print_exc()
            continue
        keep_topic(files[name], machine, topic)
        print(f"{topic}\n\n({name}: {time.monotonic() - started:.0f} s)\n", flush=True)
        write_page()
    write_page()
    if missing := [name for name in (usual if options.out else chosen) if not files[name].exists()]:
        sys.exit(f"not measured: {', '.join(missing)}; --resume measures only these")


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m bench", description="Measure the speed of comlad."
    )
    parser.add_argument(
        "--quick", action="store_true", help="fewer cases and repetitions, no neural networks"
    )
    parser.add_argument(
        "--only", nargs="+", choices=_TOPICS, metavar="TOPIC", help=f"of {', '.join(_TOPICS)}"
    )
    parser.add_argument("--resume", action="store_true", help="skip topics whose table is kept")
    parser.add_argument(
        "--baseline",
        type=Path,
        metavar="PYTHON",
        help="the interpreter of an earlier build, to compare with in few-bits",
    )
    parser.add_argument("--out", type=Path, metavar="FILE", help="write the results as a page")
    return parser


if __name__ == "__main__":
    _main()
