"""Measure comlad's speed on an idle machine, and optionally update docs/results/speed.md."""

import argparse
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path

from bench import aggregators, connections, features, fine_tuning, hostile, networks, scaling
from bench.page import describe_machine, described, with_section

_TOPICS = {
    "many-devices": scaling.measure_many_devices,
    "connections": connections.measure,
    "large-models": scaling.measure_large_models,
    "memory": scaling.measure_memory,
    "networks": networks.measure,
    "fine-tuning": fine_tuning.measure,
    "aggregators": aggregators.measure,
    "audits": features.measure_audits,
    "hostile": hostile.measure,
    "privacy": features.measure_privacy,
}
_SLOW = ("memory", "networks", "fine-tuning")
_PAGE = Path(__file__).parents[1] / "docs/results/speed.md"


def _main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench", description=__doc__)
    add = parser.add_argument
    add("--quick", action="store_true", help="use smaller cases, and skip the slow topics")
    add("--only", nargs="+", choices=_TOPICS, metavar="TOPIC", help=", ".join(_TOPICS))
    add("--out", type=Path, metavar="FILE", help="replace the measured sections of this page")
    options = parser.parse_args()
    for name in options.only or [each for each in _TOPICS if not (options.quick and each in _SLOW)]:
        # A fresh process keeps one topic's threads and memory from affecting the next.
        with ProcessPoolExecutor(1, get_context("spawn")) as process:
            section = process.submit(_TOPICS[name], options.quick).result()
        if isinstance(section, str):
            print(f"skipped {name}: {section}\n", flush=True)
            continue
        text = described(_PAGE.read_text("utf-8"), f"{section}\n\n{describe_machine()}\n")
        print(text, flush=True)
        if options.out:
            page = options.out.read_text("utf-8") if options.out.exists() else ""
            options.out.write_text(with_section(page, text), "utf-8")


if __name__ == "__main__":
    _main()
