"""Name a GPU as its user knows it, whatever its number is in this process."""

import os

VISIBLE_GPUS = "CUDA_VISIBLE_DEVICES"


def listed_gpus() -> list[str]:
    """The numbers or UUIDs in CUDA_VISIBLE_DEVICES; empty if it is not set."""
    return os.environ.get(VISIBLE_GPUS, "").replace(",", " ").split()


def describe_gpu(index: int) -> str:
    """Name the GPU that this process calls `cuda:index`, such as "GPU 2"."""
    names = dict(enumerate(listed_gpus()))
    return f"GPU {names.get(index, index)}"
