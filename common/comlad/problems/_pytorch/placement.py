"""Call a user's loss or metric, which may expect its arguments on the CPU or on the GPU."""

import pickle
from collections.abc import Callable
from contextlib import suppress
from copy import deepcopy
from io import BytesIO
from types import FunctionType
from typing import Any

import torch


def call_with_cpu_tensors(function: Callable[[Any, Any], Any], outputs: Any, labels: Any) -> Any:
    """Call a function with CPU tensors, and with copies on the GPU if that fails.

    A function may keep its own tensors on a GPU if there is one. If both calls fail, this raises
    the error of the first.
    """
    try:
        return function(outputs, labels)
    except RuntimeError:  # PyTorch's error for tensors on different devices
        if torch.cuda.is_available():
            with suppress(Exception):
                return function(*copy_to("cuda", (outputs, labels)))
        raise


def copy_to(device: str, value: Any) -> Any:
    """Copy any object, such as a dataclass or a distribution, with its tensors on a device.

    Gradients flow through the copy.
    """
    tensors: list[Any] = []

    # A pickler visits every part of an object. It does not enter a part that has a persistent ID.
    class TensorFinder(pickle.Pickler):
        def persistent_id(self, part: object) -> int | None:
            if torch.is_tensor(part):
                tensors.append(part)
            return id(part) if isinstance(part, torch.Tensor | type | FunctionType) else None

    TensorFinder(BytesIO()).dump(value)
    # deepcopy treats the objects in its memo as copied already.
    return deepcopy(value, memo={id(tensor): tensor.to(device) for tensor in tensors})
