"""Deal a machine's GPUs out among its device processes, without initializing CUDA.

Each device sees only its own share in CUDA_VISIBLE_DEVICES, as under Slurm or Ray. Its GPUs are
numbered from 0, so "cuda" is its own GPU, and no script can take that of a different device.
"""

import os
import re
import subprocess
from collections.abc import Sequence
from functools import cache
from itertools import takewhile

from comlad.system.gpus import VISIBLE_GPUS, listed_gpus

_DRIVER_TIMEOUT_S = 20


def gpu_variables(
    gpus: Sequence[str], position: int, process_count: int, *, shows_all: bool = False
) -> dict[str, str]:
    """The environment variables of one of a machine's processes.

    All processes get the same number of GPUs. They share GPUs only if there are too few.

    Args:
        gpus: The result of `visible_gpus`.
        position: The position of the process on its machine, from 0.
        process_count: The number of such processes on the machine.
        shows_all: Whether the other GPUs follow the process's share. A study's worker needs them,
            so that the share of its devices does not depend on the number of workers.
    """
    if not gpus:
        return {}
    share = max(len(gpus) // process_count, 1)
    first = position * share % len(gpus)
    rotated = [*gpus[first:], *gpus[:first]]
    return {VISIBLE_GPUS: ",".join(rotated if shows_all else rotated[:share])}


def visible_gpus(count: int | None = None) -> list[str]:
    """The numbers or UUIDs of the GPUs that this process may use, in CUDA's order.

    Args:
        count: The number of GPUs that PyTorch finds (default: ask NVIDIA's driver).
    """
    if VISIBLE_GPUS not in os.environ:
        return list(_installed_gpus() if count is None else map(str, range(count)))
    # CUDA ignores the first invalid entry and all later ones, so no device may get any of them.
    return list(takewhile(_may_exist, listed_gpus()[:count]))


def _may_exist(name: str) -> bool:
    if not name.isdecimal():
        return name.startswith(("GPU-", "MIG-"))
    installed = _installed_gpus()
    return not installed or int(name) < len(installed)


@cache
def _installed_gpus() -> tuple[str, ...]:
    """Return the GPU indices or MIG UUIDs from nvidia-smi; empty if it is missing or fails."""
    command = ["nvidia-smi", "--list-gpus"]
    try:
        listing = subprocess.check_output(
            command, stderr=subprocess.DEVNULL, text=True, timeout=_DRIVER_TIMEOUT_S
        )
    except OSError, subprocess.SubprocessError:
        return ()
    # If any GPU is partitioned, CUDA uses only the partitions, which have no numbers.
    partitions = re.findall(r"UUID: (MIG-[^)]+)", listing)
    return tuple(partitions or re.findall(r"^GPU (\d+):", listing, re.MULTILINE))
