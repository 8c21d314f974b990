"""Find out where a script computes."""

import sys

from comlad.arrays.tensors import is_torch
from comlad.system.gpus import describe_gpu
from comlad_device.script.model._tensors import ModelTensors


def accelerators_of(tensors: ModelTensors) -> list[str] | None:
    """The names of a model's accelerators; empty for the CPU, and None if it is not PyTorch's."""
    places = {tensor.device for tensor in tensors.by_name.values() if is_torch(tensor)}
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
