"""Measure the peak memory and disk space of the server and of a device.

Sizes are in float32 models. Memory is the peak resident size, less that of a tiny run. This
benchmark requires Linux.
"""

import argparse
import os
import shutil
import sys
import time
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path
from subprocess import DEVNULL, Popen
from tempfile import TemporaryDirectory
from typing import NamedTuple

from benchmarks import large_models
from benchmarks.harness import describe_machine, markdown
from benchmarks.large_models import Workload
from benchmarks.large_script import status_bytes
from benchmarks.problems import float32_problem

_POLL_S = 0.05
_RATE = "step.learning_rate=0.01"


class Job(NamedTuple):
    """The settings of a run. Without a script, its devices compute gradients of a quadratic."""

    preset: str
    devices: int
    overrides: tuple[str, ...] = ()
    has_script: bool = False


class Sizes(NamedTuple):
    """The needs of a run, in float32 models."""

    server: float
    device: float
    device_disk: float


JOBS = {
    "gradients": Job("", 3, (_RATE,)),
    "low-bandwidth": Job("low-bandwidth", 4),
    "com-lad": Job("com-lad", 4, (_RATE,)),
    "byz-dm21": Job("byz-dm21", 3, (_RATE,)),
    "adamw": Job(
        "diloco", 2, ("local.steps=2", "local.optimizer={kind='adamw', learning_rate=0.01}")
    ),
    "script-fedavg": Job("fedavg", 3, has_script=True),
    "script-diloco-4": Job("diloco", 2, ("preset={kind='diloco', bits=4}",), has_script=True),
    "script-low-bandwidth": Job("low-bandwidth", 3, has_script=True),
    "script-sparseloco": Job("sparseloco", 2, has_script=True),
    "script-robust-fine-tuning": Job("robust-fine-tuning", 3, has_script=True),
}


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.memory", description=__doc__)
    parser.add_argument("jobs", nargs="*", metavar="JOB", help=", ".join(JOBS))
    parser.add_argument("--millions", type=int, default=17, help="of parameters")
    options = parser.parse_args()

    rows = [("Job", "Devices", "Server's memory", "Device's memory", "Device's disk")]
    for name in options.jobs or JOBS:
        job = JOBS[name]
        server, device, disk = (f"{peak:.1f}" for peak in measure(job, options.millions))
        rows.append((name, str(job.devices), server, device, disk))
    print(f"{markdown(iter(rows))}\n\n{describe_machine()}")


def measure(job: Job, millions: int) -> Sizes:
    """Run a job, and return its peaks."""
    workload = _workload(job, millions)
    if job.has_script:
        costs = large_models.measure(workload)
        return Sizes(
            server=costs["server: memory, models"],
            device=costs["site: memory, models"],
            device_disk=costs["site: disk, models"],
        )

    model_bytes = 4 * workload.tensors * workload.tensor_values
    tiny = replace(workload, tensors=1, tensor_values=1000)
    pairs = zip(_peak_bytes(workload), _peak_bytes(tiny), strict=True)
    return Sizes(*((peak - idle) / model_bytes for peak, idle in pairs))


def _workload(job: Job, millions: int) -> Workload:
    # A device has the most states once the server has announced its third checkpoint.
    return Workload(
        preset=job.preset,
        tensors=millions,
        sites=job.devices,
        rounds=12,
        checkpoint_every=3,
        overrides=job.overrides,
    )


def _write_inputs(directory: Path, workload: Workload) -> None:
    shutil.copy(float32_problem.__file__, directory)
    lines = [
        f"rounds = {workload.rounds}",
        f"devices.count = {workload.sites}",
        'problem.kind = "float32_problem.py:Float32Quadratic"',
        f"problem.dimension = {workload.tensors * workload.tensor_values}",
    ]
    if workload.preset:
        lines.append(f'preset = "{workload.preset}"')
    (directory / "experiment.toml").write_text("\n".join(lines))


def _peak_bytes(workload: Workload) -> list[int]:
    """Run built-in training, and return the peaks in the order of `Sizes`."""
    with TemporaryDirectory() as name, ExitStack() as stack:
        directory = Path(name)
        _write_inputs(directory, workload)
        address = large_models.free_address()
        state_home = directory / "state"
        variables = {
            "OMP_NUM_THREADS": "1",
            "XDG_STATE_HOME": str(state_home),
            "XDG_CACHE_HOME": name,
        }

        def start(arguments: list[str]) -> Popen[bytes]:
            command = [sys.executable, "-P", *arguments]
            process = Popen(command, cwd=directory, env=os.environ | variables, stdout=DEVNULL)
            stack.enter_context(process)
            stack.callback(process.kill)
            return process

        server = start(large_models.server_arguments(workload, address))
        shared = ["-m", "comlad_device", f"--server={address}", "--code=.", "--log-level=error"]
        devices = [start([*shared, f"--device={device}"]) for device in range(workload.sites)]

        peaks = [0, 0, 0]
        while server.poll() is None and not any(device.poll() for device in devices):
            memory = [_resident_peak(server.pid), _resident_peak(devices[0].pid)]
            sizes = [*memory, _open_file_bytes(devices[0].pid, state_home)]
            peaks = list(map(max, peaks, sizes, strict=True))
            time.sleep(_POLL_S)
        if server.returncode != 0:
            raise RuntimeError("the measurement is invalid, because the run failed")
        return peaks


def _resident_peak(pid: int) -> int:
    with suppress(OSError):  # the process has ended
        return status_bytes(pid, "VmHWM")
    return 0


def _open_file_bytes(pid: int, directory: Path) -> int:
    """The size of a process's open or mapped files in a directory, even if they have no name."""
    sizes = {}
    with suppress(OSError):  # a file was closed in the meantime
        for link in Path(f"/proc/{pid}/fd").iterdir():
            if link.readlink().is_relative_to(directory):
                status = link.stat()
                sizes[status.st_ino] = status.st_size
    return sum(sizes.values())


if __name__ == "__main__":
    main()
