"""The cores of this machine."""

import os

__all__ = ["available_cores", "usable_cores"]


def available_cores() -> int:
    """The number of cores that this process may use."""
    return len(usable_cores())


def usable_cores() -> list[int]:
    """The ids of the cores that this process may use."""
    affinity = getattr(os, "sched_getaffinity", None)  # missing on macOS
    return sorted(affinity(0)) if affinity else list(range(os.cpu_count() or 1))
