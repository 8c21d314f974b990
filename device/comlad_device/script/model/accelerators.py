"""PyTorch's accelerators and their global random generators. PyTorch is never imported here."""

import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any

from comlad.arrays.tensors import is_torch
from comlad.system.gpus import describe_gpu


@contextmanager
def restoring_torch_generators() -> Iterator[None]:
    """Undo the draws and the seeds of a block. This initializes no accelerator."""
    torch = sys.modules["torch"]
    seed = torch.initial_seed()
    cpu_state = torch.get_rng_state()
    states = accelerator_states()
    unused = [backend for backend in _backends() if not _is_initialized(backend)]
    try:
        yield
    finally:
        # A backend that was not initialized had no state yet, except for the script's seed.
        for backend in unused:
            if _is_initialized(backend) or torch.initial_seed() != seed:
                backend.manual_seed_all(seed)
        for (backend, index), state in states.items():
            backend.set_rng_state(state, index)
        torch.set_rng_state(cpu_state)


def accelerator_states() -> dict[tuple[Any, int], Any]:
    """The states of the initialized accelerators' generators, by backend module and index."""
    return {
        (backend, index): backend.get_rng_state(index)
        for backend in filter(_is_initialized, _backends())
        for index in range(backend.device_count())
    }


def has_accelerator() -> bool:
    """Return True if PyTorch sees an accelerator, even if the script has not used it yet."""
    return any(backend.device_count() for backend in _backends())


def accelerators_of(tensors: Iterable[Any]) -> list[str] | None:
    """Name the accelerators of a model's tensors; empty for the CPU, and None without PyTorch."""
    places = {tensor.device for tensor in tensors if is_torch(tensor)}
    if not places:
        return None

    names = [
        describe_gpu(place.index) if place.type == "cuda" else place.type.upper()
        for place in places
        if place.type not in ("cpu", "meta")
    ]
    # Lightning moves the model back to the CPU after training.
    cuda = sys.modules["torch"].cuda
    if not names and cuda.is_initialized() and cuda.max_memory_allocated():
        names.append(describe_gpu(cuda.current_device()))
    return sorted(names)


def _backends() -> list[Any]:
    """The modules of the accelerators that `torch.manual_seed` seeds, such as `torch.cuda`."""
    torch = sys.modules["torch"]
    plugin = torch.device("privateuseone").type  # a plugin renames it, for example to "npu"
    return [getattr(torch, name) for name in ("cuda", "mps", "xpu", plugin) if hasattr(torch, name)]


def _is_initialized(backend: Any) -> bool:
    """MPS has no separate initialization."""
    return not hasattr(backend, "is_initialized") or bool(backend.is_initialized())
