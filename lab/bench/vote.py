"""Measure the server's CPU time per round and its peak memory with the preset low-bandwidth.

The baseline has the same payload: a trimmed mean of 2-bit values, followed by Adam. Both methods
train a quadratic problem over gRPC. Two run lengths separate the rounds from the start of the
server. This benchmark requires Linux and an idle machine, because the server also uses a little
CPU time while it waits for the devices.
"""

import argparse
import os
import socket
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import tomli_w

from bench.harness import Rows, describe_machine, markdown

_METHODS: dict[str, dict[str, Any]] = {
    "low-bandwidth": {"preset": "low-bandwidth"},
    "2-bit trimmed mean": {
        "estimator": {"kind": "momentum", "start": "cold", "biased": True},
        "compressor": [{"kind": "round-robin", "keep": 0.25}, {"kind": "chunk-quantization"}],
        "aggregator": {"kind": "trimmed-mean"},
        "step": {"kind": "adam", "learning_rate": 0.1, "beta1": 0.0},
        "downlink": {"bits": 2},
    },
}
_SHORT_ROUNDS = 4
_LONG_ROUNDS = 16


class _Cost(NamedTuple):
    cpu_s: float
    peak_mb: float


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.vote", description=__doc__)
    parser.add_argument("--devices", type=int, default=30, help="(default: 30)")
    parser.add_argument("--parameters", type=int, default=2_000_000, help="(default: 2000000)")
    options = parser.parse_args()
    print(f"{markdown(_rows(options.devices, options.parameters))}\n\n{describe_machine()}")


def _rows(devices: int, parameters: int) -> Rows:
    common = {
        "devices": {"count": devices, "tolerate": 3 * devices // 10},
        "problem": {"kind": "quadratic", "dimension": parameters},
        "coding": {"load": 1, "tasks": "rotating"},  # the load affects only the devices' time
        "evaluation": {"every": _LONG_ROUNDS},
    }
    yield "method", "CPU time per round, s", "peak memory, MB"
    for name, method in _METHODS.items():
        short = _server_cost(common | method | {"rounds": _SHORT_ROUNDS})
        long = _server_cost(common | method | {"rounds": _LONG_ROUNDS})
        per_round_s = (long.cpu_s - short.cpu_s) / (_LONG_ROUNDS - _SHORT_ROUNDS)
        yield name, f"{per_round_s:.3f}", f"{long.peak_mb:.0f}"


def _server_cost(tables: dict[str, Any]) -> _Cost:
    """Run an experiment with all devices in one process, and measure the server's process."""
    with socket.create_server(("127.0.0.1", 0)) as probe:
        address = f"127.0.0.1:{probe.getsockname()[1]}"
    last_device = tables["devices"]["count"] - 1

    with TemporaryDirectory() as directory:
        file = Path(directory, "experiment.toml")
        file.write_text(tomli_w.dumps(tables))
        out = Path(directory, "out")
        serve = _command("server", f"--experiment={file}", f"--listen={address}", f"--out={out}")
        join = _command("device", f"--server={address}", f"--device=0-{last_device}")

        with subprocess.Popen(serve, stdout=subprocess.DEVNULL) as server:
            try:
                subprocess.run([*join, "--connect-timeout=120"], check=True)
                _, _, usage = os.wait4(server.pid, 0)
            finally:
                server.kill()
    return _Cost(cpu_s=usage.ru_utime + usage.ru_stime, peak_mb=usage.ru_maxrss / 1000)


def _command(program: str, *options: str) -> list[str]:
    path = Path(sys.executable).with_name(f"comlad-{program}")
    return [str(path), "--log-level=error", *options]


if __name__ == "__main__":
    main()
