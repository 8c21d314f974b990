"""Measure the memory, CPU time and disk space of a large model that trains through comlad.join.

Memory is the peak resident size in float32 copies of the model. It excludes the script's own model,
and the memory that each process needs for a tiny model. A site's memory is the sum of the peaks of
its script and its device process, with their shared memory counted once. A site's disk space stops
growing at the fourth checkpoint. CPU time is the median of the rounds in ns per parameter, without
training. This benchmark requires Linux.
"""

import argparse
import json
import os
import socket
import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from itertools import pairwise
from pathlib import Path
from statistics import median
from subprocess import DEVNULL, Popen
from tempfile import TemporaryDirectory, TemporaryFile
from typing import Any

import numpy as np
from xxhash import xxh3_128

from benchmarks import large_script
from benchmarks.harness import Rows, describe_machine, markdown

_CHECKOUT = Path(__file__).resolve().parents[1]
_PACKAGE_DIRECTORIES = ("common", "server", "device", "deploy", "cli")
_TINY_VALUES = 4096
_POLL_S = 0.2
_STATE_MODELS = {"momentum": 1, "adamw": 2}  # the size of each state
_CPU_TIME = "site: CPU time, ns"


@dataclass(frozen=True)
class Workload:
    """One run, whose model has `tensors` × `tensor_values` parameters."""

    preset: str
    tensors: int
    sites: int
    rounds: int
    checkpoint_every: int
    dtype: str = "numpy"
    evaluate: bool = False
    state: str | None = None
    overrides: Sequence[str] = ()
    tensor_values: int = large_script.TENSOR_VALUES


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.large_models", description=__doc__)
    parser.add_argument("--baseline", type=Path, help="a built checkout to measure side by side")
    parser.add_argument("--preset", default="robust-fine-tuning")
    parser.add_argument("--millions", type=int, default=20, help="of parameters")
    parser.add_argument("--sites", type=int, default=1)
    parser.add_argument("--rounds", type=int, default=16)
    parser.add_argument("--checkpoint-every", type=int, default=4)
    parser.add_argument("--dtype", default="numpy", choices=["numpy", "float32", "bfloat16"])
    parser.add_argument("--evaluate", action="store_true", help="pass evaluate= to comlad.join")
    parser.add_argument(
        "--state",
        choices=_STATE_MODELS,
        help="pass a state= of the model's size, or PyTorch's AdamW, which needs --dtype float32",
    )
    parser.add_argument("--set", action="append", default=[], metavar="KEY=VALUE")
    options = parser.parse_args()
    if options.state == "adamw" and options.dtype != "float32":
        parser.error("--state adamw needs --dtype float32")

    workload = Workload(
        preset=options.preset,
        tensors=options.millions,
        sites=options.sites,
        rounds=options.rounds,
        checkpoint_every=options.checkpoint_every,
        dtype=options.dtype,
        evaluate=options.evaluate,
        state=options.state,
        overrides=options.set,
    )
    print(f"{markdown(_compare(workload, options.baseline))}\n\n{describe_machine()}")


def _compare(workload: Workload, baseline: Path | None) -> Rows:
    current = _measure_with_state_cost(workload, _CHECKOUT)
    if baseline is None:
        yield workload.preset, "this checkout"
        yield from current.items()
        return

    earlier = _measure_with_state_cost(workload, baseline.resolve())
    yield workload.preset, "baseline", "this checkout", "ratio"
    for name, value in current.items():
        yield name, earlier[name], value, value / earlier[name] if earlier[name] else ""


def _measure_with_state_cost(workload: Workload, checkout: Path) -> dict[str, float]:
    """Like `measure`, but also compare the time for a state with the least work that saves it."""
    costs = measure(workload, checkout)
    if workload.state is None:
        return costs

    without_state = measure(replace(workload, state=None), checkout)[_CPU_TIME]
    parameters = workload.tensors * workload.tensor_values
    least_seconds = _seconds_to_save(_STATE_MODELS[workload.state] * parameters)
    units = (costs[_CPU_TIME] - without_state) / (1e9 * least_seconds / parameters)
    return costs | {
        "site: CPU time without the state, ns": without_state,
        "site: CPU time for the state, in units of one copy, hash and write": units,
    }


def _seconds_to_save(length: int) -> float:
    """The median CPU time to copy, hash and write a float32 vector once."""
    values = np.random.default_rng(0).random(length, np.float32)
    copy = values.copy()
    seconds = []
    for _ in range(7):
        started = time.process_time()
        copy[:] = values
        xxh3_128(copy.data).digest()
        with TemporaryFile() as file:
            file.write(copy.data)
            os.fsync(file.fileno())
        seconds.append(time.process_time() - started)
    return median(seconds)


def measure(workload: Workload, checkout: Path = _CHECKOUT) -> dict[str, float]:
    """Run a workload with the code of a checkout, and return its costs by name."""
    tiny = replace(workload, tensors=1, tensor_values=_TINY_VALUES, rounds=3, dtype="numpy")
    idle_bytes = _run(replace(tiny, state=None), checkout)["peak_bytes"]["rounds"]
    run = _run(workload, checkout)
    idle_bytes["script"] = run["own_bytes"]
    parameters = workload.tensors * workload.tensor_values
    model_bytes = 4 * parameters

    def memory(process: str, phases: Sequence[str] = ("start", "rounds", "end")) -> float:
        peak = max(run["peak_bytes"][phase][process] for phase in phases)
        return float(peak - idle_bytes[process]) / model_bytes

    def nanoseconds(process: str) -> float:
        steady = pairwise(run["cpu_seconds"][1:])  # round 0 has no error feedback yet
        seconds = median(after[process] - before[process] for before, after in steady)
        return 1e9 * float(seconds) / parameters

    script_memory = memory("script") - run["shared_bytes"] / model_bytes
    return {
        "site: memory, models": script_memory + memory("device"),
        "site: memory during rounds, models": script_memory + memory("device", ["rounds"]),
        "site: sum of both resident sizes, models": memory("script") + memory("device"),
        _CPU_TIME: nanoseconds("script") + nanoseconds("device"),
        "site: CPU time of the script alone, ns": nanoseconds("script"),
        "site: disk, models": run["state_bytes"] / model_bytes,
        "server: memory, models": memory("server"),
        "server: memory during rounds, models": memory("server", ["rounds"]),
        "server: CPU time, ns": nanoseconds("server"),
        "server: disk, models": run["result_bytes"] / model_bytes,
    }


def _run(workload: Workload, checkout: Path) -> dict[str, Any]:
    """Run a server and its sites, and return the measurements of the first site's script."""
    with TemporaryDirectory() as name, ExitStack() as stack:
        directory = Path(name)
        write_inputs(directory, workload)
        address = free_address()
        search_path = os.pathsep.join(str(checkout / part) for part in _PACKAGE_DIRECTORIES)

        def start(arguments: list[str], **variables: str) -> Popen[bytes]:
            environment = os.environ | {"PYTHONPATH": search_path, "OMP_NUM_THREADS": "1"}
            command = [sys.executable, "-P", *arguments]
            process = Popen(command, cwd=directory, env=environment | variables, stdout=DEVNULL)
            stack.enter_context(process)
            stack.callback(process.kill)
            return process

        server = start(server_arguments(workload, address))
        scripts = [
            start(
                [large_script.__file__, json.dumps({**vars(workload), "server": server.pid})],
                COMLAD_SERVER=address,
                COMLAD_DEVICE=str(device),
                XDG_STATE_HOME=str(directory / f"state-{device}"),
                XDG_CACHE_HOME=str(directory / "cache"),
            )
            for device in range(workload.sites)
        ]
        server_peak_bytes = _wait(server, scripts)

        run: dict[str, Any] = json.loads((directory / "site.json").read_text())
        last_peaks = run["peak_bytes"]["end"]
        last_peaks["server"] = max(last_peaks["server"], server_peak_bytes)
        statuses = [file.stat() for file in (directory / "out").rglob("*.*")]
        run["result_bytes"] = sum({status.st_ino: status.st_size for status in statuses}.values())
        return run


def _wait(server: Popen[bytes], scripts: Sequence[Popen[bytes]]) -> int:
    """Wait for the run, and return the server's last memory peak in bytes.

    Raises:
        RuntimeError: A process has failed. The others would keep waiting for it.
    """
    while True:
        pid, status, usage = os.wait4(server.pid, os.WNOHANG)
        if status:
            raise RuntimeError("the measurement is invalid, because the server failed")
        has_ended = pid != 0
        if any(script.wait() if has_ended else script.poll() for script in scripts):
            raise RuntimeError("the measurement is invalid, because a script failed")
        if has_ended:
            return 1024 * usage.ru_maxrss
        time.sleep(_POLL_S)


def server_arguments(workload: Workload, address: str) -> list[str]:
    return [
        "-m",
        "comlad_server",
        "--experiment=experiment.toml",
        "--out=out",
        f"--listen={address}",
        "--log-level=error",
        "--stay=1",
        f"--checkpoint-every={workload.checkpoint_every}",
        *(f"--set={override}" for override in workload.overrides),
    ]


def write_inputs(directory: Path, workload: Workload) -> None:
    """Write the experiment file, and the initial model one tensor at a time."""
    (directory / "experiment.toml").write_text(
        f'rounds = {workload.rounds}\npreset = "{workload.preset}"\n'
        f"devices = {{ count = {workload.sites} }}\n"
        'problem = { kind = "script", initial = "initial.safetensors" }\n'
    )

    tensor = np.full(workload.tensor_values, large_script.INITIAL_VALUE, "<f4")
    entries = {}
    for index in range(workload.tensors):
        offsets = [index * tensor.nbytes, (index + 1) * tensor.nbytes]
        entry = {"dtype": "F32", "shape": tensor.shape, "data_offsets": offsets}
        entries[large_script.tensor_name(index)] = entry
    header = json.dumps(entries).encode()
    with (directory / "initial.safetensors").open("wb") as file:
        file.write(len(header).to_bytes(8, "little") + header)
        for _ in entries:
            file.write(tensor.data)


def free_address() -> str:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return f"127.0.0.1:{probe.getsockname()[1]}"


if __name__ == "__main__":
    main()
