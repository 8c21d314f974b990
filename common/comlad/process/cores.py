"""The CPU cores that this process may use."""

import os


def available_cores() -> int:
    return len(usable_cores())


def usable_cores() -> list[int]:
    affinity = getattr(os, "sched_getaffinity", None)  # missing on macOS
    return sorted(affinity(0)) if affinity else list(range(os.cpu_count() or 1))
