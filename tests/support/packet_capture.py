"""Capture the packets of a run on a lossy link. Needs Linux, root, tcpdump and ss."""

import json
import re
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from support.emulation import Emulator, emulate

_PROGRAMS = Path(sys.executable).parent
_TIMEOUT_S = 300
_LINK = {"downlink": "10mbit", "uplink": "2mbit", "rtt_ms": 150, "loss": 0.01}
# Each round has 1 MB down and 100 kB up.
_EXPERIMENT = """
rounds = 8
devices = { count = 3, deadline_s = 300 }
problem = { kind = "quadratic", dimension = 125_000 }
compressor = { kind = "random-sparsification", index = "seeded", keep = 8_333 }
step = { learning_rate = 1e-6 }
"""
# Each fault happens once this many bytes have arrived in a direction.
Fault = tuple[str, str, float]


def compare(directory: Path, faults: Sequence[Fault]) -> dict[str, tuple[int, int]]:
    """Run with faults, and return the reported and the captured bytes of each layer."""
    with emulate(_LINK | {"congestion": "cubic"}, [[0, 1, 2]]) as network:
        with (
            _capturing(network.on_server, "device0", at_server := directory / "server.txt"),
            _capturing(
                lambda x: network.on_device(0, x), "eth0", at_device := directory / "device.txt"
            ),
        ):
            summary = _train(network, directory, faults)
        server = network.server_host(0)
        # Only the sender's interface sees the packets that are lost.
        captured = {
            ("down", "tcp"): _sizes(at_server, f": {server}.", r"tcp (\d+)"),
            ("up", "tcp"): _sizes(at_device, f"> {server}.", r"tcp (\d+)"),
            ("down", "link"): _sizes(at_server, f": {server}.", r"length (\d+)"),
            ("up", "link"): _sizes(at_device, f"> {server}.", r"length (\d+)"),
        }
    total = summary["traffic"]["total"]["bytes"]
    return {f"{way} {layer}": (total[way][layer], size) for (way, layer), size in captured.items()}


@contextmanager
def _capturing(inside: Callable[[list[str]], list[str]], name: str, path: Path) -> Iterator[None]:
    command = inside(["tcpdump", "-i", name, "-nneq", "--immediate-mode", "-s96", "-B16384", "tcp"])
    with (
        path.open("w") as file,
        subprocess.Popen(command, stdout=file, stderr=subprocess.PIPE) as tcpdump,
    ):
        assert tcpdump.stderr is not None
        next(line for line in tcpdump.stderr if b"listening" in line)
        try:
            yield
            time.sleep(1)  # for the packets that are still under way
        finally:
            tcpdump.terminate()


def _sizes(capture: Path, marker: str, pattern: str) -> int:
    lines = (line for line in capture.read_text().splitlines() if marker in line)
    return sum(int(re.findall(pattern, line)[0]) for line in lines)


def _train(network: Emulator, out: Path, faults: Sequence[Fault]) -> Any:
    """Run a server and a device process with TLS, and return the summary."""
    (out / "run.toml").write_text(_EXPERIMENT)
    keys = [f"{_PROGRAMS}/comlad", "keys", f"{out}/keys", "--devices=3", "--group=0-2"]
    subprocess.run(keys, check=True, capture_output=True)
    common = [f"--keys={out}/keys", "--log-level=error"]
    server = [f"{_PROGRAMS}/comlad-server", f"--experiment={out}/run.toml", f"--out={out}/run"]
    server += ["--listen=0.0.0.0:5757", "--count-link", "--stay=0", *common]
    device = [f"{_PROGRAMS}/comlad-device", f"--server={network.server_host(0)}:5757", *common]
    with ExitStack() as stack:
        commands = network.on_server(server), network.on_device(0, [*device, "--device=0-2"])
        processes = [
            stack.enter_context(subprocess.Popen(x, stdout=subprocess.DEVNULL)) for x in commands
        ]
        for process in processes:
            stack.callback(process.kill)
        for kind, way, size in faults:
            while getattr(network.measure(), way)[0].delivered_bytes < size:
                assert processes[0].poll() is None, "the run ended before its fault"
                time.sleep(0.02)
            if kind == "stop":
                processes[0].terminate()
            else:
                subprocess.run(network.on_device(0, ["ss", "-tK"]), check=True, capture_output=True)
        processes[0].wait(_TIMEOUT_S)
    return json.loads((out / "run" / "summary.json").read_text())
