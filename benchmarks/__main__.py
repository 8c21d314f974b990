"""Measure comlad's speed on an idle machine, and optionally update the speed report."""

import argparse
from pathlib import Path

from benchmarks.harness import in_new_process, measured_table, with_table
from comlad.errors import ConfigError

# The heading of each topic's section, and the function that yields its table.
_TOPICS = {
    "papers": ("The papers' methods on ResNet-18", "benchmarks.papers:measure"),
    "overheads": ("Overheads of the papers' methods", "benchmarks.overheads:measure_overheads"),
    "masks": ("Drawing a mask", "benchmarks.overheads:measure_masks"),
    "memory-reuse": ("Reusing memory", "benchmarks.overheads:measure_memory_reuse"),
    "many-devices": ("Many devices", "benchmarks.scaling:measure_many_devices"),
    "connections": ("Many connections", "benchmarks.connections:measure"),
    "events": ("Single events", "benchmarks.connections:measure_events"),
    "large-models": ("Large models", "benchmarks.scaling:measure_large_models"),
    "memory": ("A hundred million parameters", "benchmarks.scaling:measure_memory"),
    "networks": ("Neural networks", "benchmarks.networks:measure"),
    "fine-tuning": ("Full fine-tuning", "benchmarks.fine_tuning:measure"),
    "aggregators": ("Aggregators", "benchmarks.aggregators:measure"),
    "audits": ("Audits", "benchmarks.features:measure_audits"),
    "hostile": ("Hostile peers", "benchmarks.hostile:measure"),
}


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks", description=__doc__)
    parser.add_argument(
        "--only", nargs="+", choices=_TOPICS, metavar="TOPIC", help=", ".join(_TOPICS)
    )
    parser.add_argument("--out", type=Path, metavar="FILE", help="replace the tables of this page")
    options = parser.parse_args()

    for topic in options.only or _TOPICS:
        title, function = _TOPICS[topic]
        try:
            table = in_new_process(measured_table, function)
        except (ConfigError, ModuleNotFoundError, MemoryError) as error:
            print(f"skipped {title}: {error}\n", flush=True)
            continue

        print(f"## {title}\n\n{table}\n", flush=True)
        if options.out:
            document = options.out.read_text("utf-8") if options.out.exists() else ""
            options.out.write_text(with_table(document, title, table), "utf-8")


if __name__ == "__main__":
    main()
