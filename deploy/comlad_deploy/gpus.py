"""Deal a machine's GPUs out among its device processes, without initializing CUDA.

Each process gets CUDA_VISIBLE_DEVICES with its own GPU first, which is the one that "cuda" means.
The other GPUs follow, so no GPU number becomes invalid, and a script can start several ranks.

Rotating the list would misplace a script that chooses a GPU by number: with `cuda:{device % 2}`,
two devices would share one of two GPUs. No order suits both kinds of script, so nothing is dealt
out if the script's code names a GPU.
"""

import os
import re
import subprocess
from collections.abc import Sequence
from functools import cache
from itertools import takewhile
from pathlib import Path

from comlad.experiment.experiment import Experiment
from comlad.problems import Torch
from comlad.system.gpus import VISIBLE_GPUS, listed_gpus
from comlad_deploy.script_code import code_of

_NAMED_GPU = re.compile(
    r"""
    # A GPU's number follows,
    (\bcuda:(?=\S) | \.cuda\( | set_device\w*\( | torch\.device\([^(),]*,\s*+ | devices=\[)
    # unless it is the first GPU, or that of the local rank.
    (?!0\b | \) | non_blocking | [\w.{(\["']*(?i:local_rank)[})\]"'])
    # A number is computed from the device's ID.
    | [%=]\s*[\w.]*cuda\.device_count\(\)(?!\s*[<>=]) | \.to\(([^(),]*%|run\.device\))
    | CUDA_VISIBLE_DEVICES(=|["']\]\s*=|["']\]?\)?\.split)
    """,
    re.VERBOSE,
)
_COMMENT = re.compile(r"(^|\s)#\s.*", re.MULTILINE)
_DRIVER_TIMEOUT_S = 20


def gpu_variables(gpus: Sequence[str], position: int, process_count: int) -> dict[str, str]:
    """The environment variables of one of a machine's device processes.

    If there are spare GPUs, each process has several in a row to itself, for its ranks.

    Args:
        gpus: The result of `visible_gpus`.
        position: The position of the process on its machine, from 0.
        process_count: The number of device processes on the machine.
    """
    if not gpus:
        return {}
    share = max(len(gpus) // process_count, 1)
    first = position * share % len(gpus)
    return {VISIBLE_GPUS: ",".join([*gpus[first:], *gpus[:first]])}


def local_gpus(experiment: Experiment) -> list[str]:
    """The GPUs of this machine that an experiment's devices get; empty if its script chooses."""
    if isinstance(experiment.problem, Torch):
        return visible_gpus(experiment.problem.gpu_count())
    gpus = visible_gpus()
    return [] if gpus and gpu_choice(experiment) else gpus


def visible_gpus(count: int | None = None) -> list[str]:
    """The numbers or UUIDs of the GPUs that this process may use, in CUDA's order.

    Args:
        count: The number of GPUs that PyTorch finds (default: ask NVIDIA's driver).
    """
    if VISIBLE_GPUS not in os.environ:
        return list(_installed_gpus() if count is None else map(str, range(count)))
    # CUDA ignores the first invalid entry and all later ones, so none may be rotated to the front.
    return list(takewhile(_may_exist, listed_gpus()[:count]))


def gpu_choice(experiment: Experiment) -> str | None:
    """The line of the script's command, settings or local code that chooses a GPU, if any."""
    command = experiment.devices.command
    if command is None:
        return None

    lines = [*command, str(experiment.script)]
    for file in sorted(code_of(command, Path(experiment.devices.directory or ""))):
        lines += _COMMENT.sub("", file.read_text("utf-8", errors="replace")).splitlines()
    return next((line.strip() for line in lines if _NAMED_GPU.search(line)), None)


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
