"""Compare the memory and the disk space that a process needs with what is available to it."""

import math
import os
import shutil
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import psutil

from comlad.errors import Notice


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
_MEMORY_FILE_SYSTEMS = ("tmpfs", "ramfs")


def memory_warnings(
    process: str, needed: int, fix: str, *, directory: Path | None = None, disk: int = 0
) -> list[Notice]:
    """Warn if a process, such as "the server", needs more bytes of memory than it can get.

    The process writes up to `disk` bytes to `directory`. They count as memory if that is a tmpfs.

    Warns:
        low-memory: A process may need more memory than is available.
            Fix: Provide more memory, or reduce memory use as the message describes.
    """
    available = available_memory()
    if available is None or needed + disk <= available:
        return []

    detail = ""
    if disk and directory is not None and is_in_memory(directory):
        needed += disk
        available += _replaceable_bytes(directory)
        detail = f", including {_size(disk)} for its files in the tmpfs directory {directory}"
        fix = f"move this directory to a disk, or {fix}"
    if needed <= available:
        return []
    return [
        Notice(
            "low-memory",
            f"{process} needs up to about {_size(needed)} of memory{detail}, but only "
            f"{_size(available)} is available; {fix}",
        )
    ]


def disk_warnings(process: str, needed: int, directory: Path, fix: str) -> list[Notice]:
    """Warn if a directory cannot grow to `needed` bytes. It need not exist yet.

    Warns:
        low-disk-space: A process may need more disk space than is available.
            Fix: Free some space, or choose a directory on a larger disk.
    """
    try:
        directory = directory.absolute()
        existing = next(path for path in (directory, *directory.parents) if path.exists())
        usage = shutil.disk_usage(existing)
        if usage.total == 0:  # the file system does not report its size
            return []
        available = usage.free
        if needed > available:
            available += _replaceable_bytes(directory)
    except OSError:  # writing to the directory reports this
        return []
    if needed <= available:
        return []
    return [
        Notice(
            "low-disk-space",
            f"{process} needs up to about {_size(needed)} of disk space in {directory}, but only "
            f"{_size(available)} is available; {fix}",
        )
    ]


def is_in_memory(directory: Path) -> bool:
    """Return True if the files of a directory are known to occupy memory. It need not exist yet."""
    try:
        mounts = psutil.disk_partitions(all=True)
    except OSError:  # a sandbox may hide /proc
        return False
    file_systems = {Path(mount.mountpoint): mount.fstype for mount in mounts}  # the last one wins

    resolved = Path(os.path.realpath(directory))
    for path in (resolved, *resolved.parents):
        if path in file_systems:
            return file_systems[path] in _MEMORY_FILE_SYSTEMS
    return False


def _replaceable_bytes(directory: Path) -> int:
    """The size of the arrays in a directory, which a resumed run replaces; 0 if it is unknown."""
    try:
        return sum(file.stat().st_size for file in directory.rglob("*.np[yz]"))
    except OSError:
        return 0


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


def _size(count: int) -> str:
    return f"{count / 1e9:,.1f} GB" if count >= 1e9 else f"{count / 1e6:.0f} MB"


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
