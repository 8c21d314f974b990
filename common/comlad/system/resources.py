"""The memory and the number of open files that are available to this process."""

import math
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import psutil


class _CgroupFiles(NamedTuple):
    """The names under which a version of cgroups reports a group's memory."""

    mount: str
    limit: str
    usage: str
    cache_keys: tuple[str, str]  # the entries of memory.stat that the kernel can reclaim


_CGROUP_V2 = _CgroupFiles(
    mount="sys/fs/cgroup",
    limit="memory.max",
    usage="memory.current",
    cache_keys=("active_file", "inactive_file"),
)
_CGROUP_V1 = _CgroupFiles(
    mount="sys/fs/cgroup/memory",
    limit="memory.limit_in_bytes",
    usage="memory.usage_in_bytes",
    cache_keys=("total_active_file", "total_inactive_file"),
)


def available_memory(root: Path = Path("/")) -> int | None:
    """The bytes that this process can still allocate, within the limits of its cgroups.

    Containers, systemd and Slurm set such limits. `root` is the root of the file system. The result
    is None if the system reports neither its memory nor a limit.
    """
    limits = list(_cgroup_headrooms(root))
    with suppress(OSError):  # a sandbox may hide /proc/meminfo
        limits.append(psutil.virtual_memory().available)
    return min(limits, default=None)


def _cgroup_headrooms(root: Path) -> Iterator[int]:
    """Yield the bytes that are left in this process's cgroup, and in each of its ancestors."""
    try:
        lines = (root / "proc/self/cgroup").read_text().splitlines()
    except OSError:  # the system is not Linux
        return

    for line in lines:
        _, controllers, name = line.split(":", maxsplit=2)
        if controllers and "memory" not in controllers.split(","):
            continue
        files = _CGROUP_V1 if controllers else _CGROUP_V2
        group = Path(name.lstrip("/"))
        for ancestor in (group, *group.parents):
            with suppress(OSError, ValueError):  # it is not mounted, or its limit is "max"
                yield _headroom(root / files.mount / ancestor, files)


def _headroom(directory: Path, files: _CgroupFiles) -> int:
    limit = int((directory / files.limit).read_text())
    usage = int((directory / files.usage).read_text())
    statistics = dict(line.split() for line in (directory / "memory.stat").read_text().splitlines())
    cache = sum(int(statistics.get(key, 0)) for key in files.cache_keys)
    return max(limit - usage + cache, 0)


def raise_open_file_limit(needed: int) -> float:
    """Allow `needed` open files, as far as the hard limit permits, and return the new limit."""
    try:
        import resource
    except ImportError:  # Windows has no such limit
        return math.inf

    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY:
        return math.inf
    if soft < needed:
        raised = needed if hard == resource.RLIM_INFINITY else min(needed, hard)
        with suppress(OSError, ValueError):  # a sandbox may forbid it, which raises ValueError
            resource.setrlimit(resource.RLIMIT_NOFILE, (raised, hard))
            return raised
    return soft
