"""Call a user's loss or metric, which may expect its arguments on the CPU or on the GPU."""

import pickle
from collections.abc import Callable, Mapping
from contextlib import suppress
from copy import deepcopy
from io import BytesIO
from types import FunctionType
from typing import Any

import torch

from comlad.arrays.tensors import named_numbers
from comlad.plugins.files import loaded_function
from comlad.problems._pytorch.settings import blaming, setting_error
from comlad.problems._scores import HELD_OUT_LOSS


def custom_metrics(metric: str | None, outputs: Any, labels: Any) -> dict[str, float]:
    """Call the user's `metric` function on the outputs and labels of the held-out samples.

    Returns:
        The metrics by name, or nothing if `metric` is not set. If the function returns a single
        number, that metric gets the name of the function.

    Raises:
        ConfigError: The function fails, or its result is not numeric or has a reserved name.
    """
    if metric is None:
        return {}

    with blaming("metric", metric, "failed, or returned neither a number nor named numbers"):
        result = call_with_cpu_tensors(loaded_function(metric), outputs, labels)
        if not isinstance(result, Mapping):
            _, _, function_name = metric.rpartition(":")
            result = {function_name: result}
        numbers = named_numbers({str(name): value for name, value in result.items()})

    if reserved := {"loss", HELD_OUT_LOSS} & numbers.keys():
        problem = f"uses the name of the built-in metric {min(reserved)}; rename it"
        raise setting_error("metric", metric, problem, "conflict")
    return numbers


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
