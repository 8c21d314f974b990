"""LAD, Com-LAD and Byz-DM21 on ResNet-18, compared with a bare gRPC loop and with Flower."""

import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from benchmarks.bare_loop import bare_costs
from benchmarks.harness import Rows, WatchedServer, in_new_process, run
from benchmarks.problems import resnet
from benchmarks.round_costs import RoundCosts, round_costs
from comlad.links.link import Rate, packet_bytes
from comlad.links.table import PROFILES

_DEVICES = 5
_BYZANTINE = 1
_ROUNDS = 6
_EXPERIMENT: dict[str, Any] = {
    "rounds": _ROUNDS,
    "devices": {"count": _DEVICES, "byzantine": _BYZANTINE, "deadline_s": 600.0},
    "problem": {
        "kind": "torch",
        "model": f"{resnet.__file__}:network",
        "data": f"{resnet.__file__}:data",
        "device": "cpu",
    },
    "sampling": {"batch_size": 32},
    "attack": {"kind": "sign-flip"},
    "step": {"learning_rate": 0.01},
    "evaluation": {"every": 10**6, "samples": 32},  # only after the last round
}
_METHODS: dict[str, dict[str, Any]] = {
    "LAD": {"preset": "lad"},
    "Com-LAD": {"preset": "com-lad"},
    "Byz-DM21": {"preset": "byz-dm21"},
    "Com-LAD, 4-bit downlink": {"preset": "com-lad", "downlink": {"bits": 4}},
}
_WITH_BARE_LOOP = ("LAD", "Com-LAD", "Byz-DM21")
_LTE = PROFILES["lte"]


def measure() -> Rows:
    flower_seconds, flower_bytes = _flower_trimmed_mean()  # first, because it may be missing
    costs = {label: round_costs(_EXPERIMENT | method) for label, method in _METHODS.items()}
    bare = {label: _bare_loop(costs[label]) for label in _WITH_BARE_LOOP}

    yield (
        "",
        "server CPU, s",
        "device CPU, s",
        "server peak, MB",
        "device peak, MB",
        "down, MB",
        "up, MB",
        "on LTE, s",
    )
    for label, method in _METHODS.items():
        yield label, *_cells(costs[label]), _seconds_on_lte(method)
    for label, loop in bare.items():
        yield f"bare gRPC, {label}'s bytes", *_cells(loop), _transfer_seconds_on_lte(loop)
    yield "Flower's trimmed mean alone", flower_seconds, "", flower_bytes / 1e6, "", "", "", ""


def _cells(costs: RoundCosts) -> list[float]:
    sizes = (costs.server.peak_bytes, costs.device.peak_bytes, costs.bytes_down, costs.bytes_up)
    return [costs.server.cpu_seconds, costs.device.cpu_seconds, *(size / 1e6 for size in sizes)]


def _bare_loop(like: RoundCosts) -> RoundCosts:
    sizes = round(like.bytes_down), round(like.bytes_up)
    costs: RoundCosts = in_new_process(bare_costs, *sizes, _DEVICES, _ROUNDS)
    return costs


def _seconds_on_lte(method: dict[str, Any]) -> float:
    """The duration of the second round if every device has its own emulated link."""
    tables = _EXPERIMENT | method | {"rounds": 2, "network": {"profile": "lte"}}
    server = WatchedServer()
    with TemporaryDirectory(dir=".") as state:  # as in `round_costs`
        run(tables, server=server, state=Path(state).absolute())
    return server.round_seconds[1]


def _transfer_seconds_on_lte(costs: RoundCosts) -> float:
    """The time to download and then upload the bytes of a round, at the link's full rate."""
    seconds = _LTE.rtt_ms / 1000
    for rate, size in ((_LTE.downlink, costs.bytes_down), (_LTE.uplink, costs.bytes_up)):
        seconds += packet_bytes(round(size)) / Rate.parse("rate", rate).bytes_per_s
    return seconds


def _flower_trimmed_mean() -> tuple[float, float]:
    """The CPU seconds and the peak bytes of Flower's aggregation, in its own environment."""
    python = Path(f"{sys.prefix}-flower/bin/python")
    if not python.exists():
        raise ModuleNotFoundError("requires Flower; run make .venv/.flower")
    script = Path(__file__).with_name("flower_app") / "trimmed_mean.py"
    sizes = [tensor.numel() for tensor in resnet.network().parameters()]  # type: ignore[no-untyped-call]
    arguments = map(str, (_DEVICES, _BYZANTINE, *sizes))
    seconds, peak = subprocess.check_output([python, script, *arguments]).split()
    return float(seconds), float(peak)
