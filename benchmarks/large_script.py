"""The training script of `benchmarks.large_models`. It only adds noise, and measures its run.

It uses nothing but `comlad.join`, so that it also runs with an older checkout.
"""

import copy
import json
import os
import re
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np
import psutil

import comlad

TENSOR_VALUES = 10**6
INITIAL_VALUE = 2**-6
_CONNECT_TIMEOUT_S = 300.0  # ends the benchmark if the server has failed


def main() -> None:
    settings = json.loads(sys.argv[1])
    device = int(os.environ["COMLAD_DEVICE"])
    rng = np.random.default_rng(device)
    size = settings["tensor_values"]
    noise = _tensor(1e-3 * rng.standard_normal(2 * size, np.float32), settings["dtype"])
    model = {
        tensor_name(index): _tensor(np.full(size, INITIAL_VALUE, np.float32), settings["dtype"])
        for index in range(settings["tensors"])
    }
    options: dict[str, Any] = {"evaluate": lambda _: {"loss": 0.0}} if settings["evaluate"] else {}
    if settings["state"] == "momentum":
        options["state"] = {"moments": copy.deepcopy(model)}
    elif settings["state"] == "adamw":
        options["state"] = {"optimizer": _adamw(list(model.values()))}

    join = comlad.join  # imports its modules, which are not counted
    own_bytes = status_bytes(os.getpid(), "VmRSS")
    with join(model, connect_timeout=_CONNECT_TIMEOUT_S, **options) as run:
        device_process = psutil.Process().children()[0]
        pids = {"script": os.getpid(), "device": device_process.pid, "server": settings["server"]}
        meter = _Meter(pids if device == 0 else {})
        for round in run:
            meter.begin_round(round.number, run.rounds)
            if settings["preset"] == "low-bandwidth":
                _ = round.subsets  # a run with gradient coding checks that they are read
            started = time.process_time()
            for tensor in model.values():
                offset = int(rng.integers(size))
                tensor += noise[offset : offset + size]  # noqa: PLW2901 (in place)
            meter.training_seconds += time.process_time() - started
            round.send(samples=100)
        meter.end_phase("end")

    if device == 0:
        Path("site.json").write_text(json.dumps({"own_bytes": own_bytes, **vars(meter)}))


class _Meter:
    """Records the CPU time and the peak memory of some processes, by name."""

    def __init__(self, pids: dict[str, int]) -> None:
        self.pids = pids
        self.training_seconds = 0.0
        self.cpu_seconds: list[dict[str, float]] = []  # cumulative, at the start of each round
        self.peak_bytes: dict[str, dict[str, int]] = {}  # by phase
        self.shared_bytes = 0
        self.state_bytes = 0

    def begin_round(self, number: int, rounds: int) -> None:
        if not self.pids:
            return
        seconds = {name: _cpu_seconds(pid) for name, pid in self.pids.items()}
        seconds["script"] -= self.training_seconds
        self.cpu_seconds.append(seconds)

        self.shared_bytes = status_bytes(os.getpid(), "RssShmem")
        self._measure_state_files()
        if number == 0:
            self.end_phase("start")
        if number == rounds - 1:
            self.end_phase("rounds")

    def end_phase(self, phase: str) -> None:
        self._measure_state_files()
        self.peak_bytes[phase] = {}
        for name, pid in self.pids.items():
            self.peak_bytes[phase][name] = status_bytes(pid, "VmHWM")
            Path(f"/proc/{pid}/clear_refs").write_text("5")  # resets the peak

    def _measure_state_files(self) -> None:
        files = Path(os.environ["XDG_STATE_HOME"]).glob("*/*/*")
        with suppress(FileNotFoundError):  # with overlap, the device is saving meanwhile
            self.state_bytes = max(self.state_bytes, sum(file.stat().st_size for file in files))


def tensor_name(index: int) -> str:
    return f"w{index:05}"


def _tensor(values: Any, dtype: str) -> Any:
    if dtype == "numpy":
        return values
    import torch

    return torch.from_numpy(values).to(getattr(torch, dtype))


def _adamw(tensors: list[Any]) -> Any:
    """An optimizer that has allocated its two moments, without changing the tensors."""
    import torch

    optimizer = torch.optim.AdamW(tensors, lr=0)
    for tensor in tensors:
        tensor.grad = tensor.detach()
    optimizer.step()
    optimizer.zero_grad()
    return optimizer


def _cpu_seconds(pid: int) -> float:
    """Read a process's CPU clock, which is more precise than the ticks in /proc."""
    clock = (~pid << 3) | 2  # as in clock_getcpuclockid(3)
    return time.clock_gettime(clock)


def status_bytes(pid: int, key: str) -> int:
    match = re.search(rf"{key}:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())
    return 1024 * int(match[1]) if match else 0


if __name__ == "__main__":
    main()
