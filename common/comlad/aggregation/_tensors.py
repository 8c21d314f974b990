"""Convert PyTorch tensors to arrays and back, without importing PyTorch."""

import sys
from typing import Any

import numpy as np
from numpy.typing import NDArray

from comlad.errors import ConfigError


def to_array(name: str, values: Any) -> NDArray[np.floating]:
    """Convert numbers, a tensor or a list of tensors to an array that may share their memory.

    The result is float32 for float32 input and for half-precision tensors, and otherwise float64.
    `name` identifies the argument in errors.
    """
    try:
        if _first_tensor(values) is not None:
            is_list = isinstance(values, list | tuple)
            values = [*map(_to_numpy, values)] if is_list else _to_numpy(values)
        array = np.asarray(values)
        return array if array.dtype == np.float32 else np.asarray(array, np.float64)
    except (TypeError, ValueError) as error:
        message = f"{name} cannot be converted to an array of numbers: {error}"
        raise ConfigError(message, key=name, code="wrong-type") from error


def to_type_of(original: object, array: NDArray[Any]) -> Any:
    """If `original` holds tensors, convert the array to their device and floating-point dtype."""
    if (tensor := _first_tensor(original)) is None:
        return array
    dtype = tensor.dtype if tensor.is_floating_point() else None
    # Copy, because an aggregator may return a row of its input.
    return sys.modules["torch"].tensor(array, dtype=dtype, device=tensor.device)


def _first_tensor(values: object) -> Any:
    if (torch := sys.modules.get("torch")) is None:
        return None
    items = values if isinstance(values, list | tuple) else [values]
    return next((item for item in items if isinstance(item, torch.Tensor)), None)


def _to_numpy(value: Any) -> Any:
    if _first_tensor([value]) is None:
        return value
    tensor = value.detach().cpu()
    is_half = tensor.is_floating_point() and tensor.element_size() < 4  # numpy has no bfloat16
    return (tensor.float() if is_half else tensor).numpy()
