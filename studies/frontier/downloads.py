"""Measure the setup of a device process: with an empty cache, a warm cache and a local copy."""

import argparse
import json
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from study import EXAMPLES, SEEDS

from comlad_server.records.events.base import parse_event

# The experiment of each task, and the name of its data.
TASKS = {
    "digits": (EXAMPLES / "digits/low-bandwidth.toml", "digits"),
    "fashion": (EXAMPLES / "neural-network/low-bandwidth.toml", "fashion-mnist"),
}


def setup_bytes(file, seed, *device_options):
    """The TCP bytes in both directions before the first round. One process runs all devices."""
    with TemporaryDirectory() as out:
        serve = [sys.executable, "-m", "comlad_server", "--experiment", file, "--out", out]
        serve += ["--listen=127.0.0.1:0", "--json", "--log-level=error"]
        serve += [f"--set=seed={seed}", "--set=rounds=1"]
        with subprocess.Popen(serve, stdout=subprocess.PIPE) as server:
            try:
                address = parse_event(next(server.stdout)).address
                join = [sys.executable, "-m", "comlad_device", "--server", address, "--device=0-9"]
                subprocess.run([*join, "--log-level=error", *device_options], check=True)
                server.communicate()
            finally:
                server.kill()
        summary = json.loads(Path(out, "summary.json").read_text())
    setup = summary["traffic"]["purposes"]["setup"]["bytes"]
    return sum(layers["tcp"] - layers["message"] for layers in setup.values())


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=Path, help="receives downloads.json")
    directory = parser.parse_args().directory

    sizes = {}
    for task, (file, data) in TASKS.items():
        with TemporaryDirectory() as cache:
            sizes[task] = {
                "first run": setup_bytes(file, SEEDS[0], "--cache", cache),
                "second seed": setup_bytes(file, SEEDS[1], "--cache", cache),
                "local copy": setup_bytes(file, SEEDS[0], "--cache=none", "--local-copy", data),
            }
    (directory / "downloads.json").write_text(json.dumps(sizes, indent=2) + "\n")


if __name__ == "__main__":
    main()
