"""The named tensors of a user's model, and their positions in the model's two flat vectors.

The parameters form the model x_t, shape (Q,). The buffers, such as BatchNorm's running statistics,
form a second vector of shape (B,). Both are sorted by name.
"""

import json
import re
import sys
from collections.abc import Collection, Iterator, Mapping
from dataclasses import asdict, dataclass
from math import prod
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from comlad.config import read_file
from comlad.errors import ConfigError

# The names of normalization statistics in PyTorch, Keras and Flax.
BUFFERS = r"running_(mean|var)|moving_(mean|variance)|batch_stats"
# The key of `save_tensors` in the metadata of a safetensors file.
_METADATA = "comlad"
_IF_CONSTANT = "if it is a constant, list it in keep_local of comlad.save_initial and comlad.join"
_DTYPES = {"BOOL": "?", "BF16": "<u2"} | {
    f"{kind}{8 * size}": f"<{kind.lower()}{size}"
    for kind, sizes in (("F", (2, 4, 8)), ("I", (1, 2, 4, 8)), ("U", (1, 2, 4, 8)))
    for size in sizes
}

Array = NDArray[Any]
Shapes = Mapping[str, tuple[int, ...]]


@dataclass(frozen=True)
class Layout:
    """The names and shapes of the tensors that the server and the devices share."""

    parameters: Shapes
    buffers: Shapes
    integers: Mapping[str, str]  # the type of each buffer that holds integers or booleans
    dtype: str = "float32"  # the type of both vectors, "float32" or "float64"
    frozen: int | None = None  # a checksum of the frozen tensors, if it is known

    def to_json(self) -> str:
        return json.dumps(asdict(self))

    @classmethod
    def from_json(cls, text: str | bytes) -> "Layout":
        """Read the result of `to_json`; raises ConfigError if it is malformed."""
        try:
            table = json.loads(text)
            parameters, buffers = (
                {name: tuple(map(int, shape)) for name, shape in table[part].items()}
                for part in ("parameters", "buffers")
            )
            sizes = [size for shape in (*parameters.values(), *buffers.values()) for size in shape]
            if table["dtype"] not in ("float32", "float64") or min(sizes, default=0) < 0:
                raise ValueError("a type or a shape is invalid")
            types = table["integers"]
            integers = {name: np.dtype(types[name]).name for name in buffers if name in types}
            return cls(parameters, buffers, integers, table["dtype"], table["frozen"])
        except (ArithmeticError, AttributeError, LookupError, TypeError, ValueError) as error:
            raise ConfigError(f"the list of the model's tensors is malformed: {error}") from error


def total_size(shapes: Shapes) -> int:
    return sum(map(prod, shapes.values()))


def views(shapes: Shapes, vector: Array) -> Iterator[tuple[str, Array]]:
    """Yield the name of each tensor, and its part of a flat vector in the tensor's shape."""
    start = 0
    for name, shape in shapes.items():
        yield name, vector[start : start + prod(shape)].reshape(shape)
        start += prod(shape)


def flatten(shapes: Shapes, arrays: Mapping[str, Array], dtype: str) -> Array:
    """Copy named arrays into a new flat vector."""
    vector = np.empty(total_size(shapes), dtype)
    for name, view in views(shapes, vector):
        view[...] = arrays[name]
    return vector


def is_buffer(name: str, array: Array, pattern: str = BUFFERS) -> bool:
    """Return True for integer arrays, and if a nonempty regular expression matches the name."""
    return array.dtype.kind != "f" or bool(pattern and re.search(pattern, name))


def save_tensors(
    path: Path, arrays: Mapping[str, Array], buffers: Collection[str], frozen: int | None
) -> None:
    """Write a safetensors file whose metadata names its buffers."""
    from safetensors.numpy import save

    metadata = json.dumps({"buffers": sorted(buffers), "frozen": frozen})
    contiguous = {name: np.array(array, order="C") for name, array in arrays.items()}
    path.write_bytes(save(contiguous, {_METADATA: metadata}))


def read_tensors(path: Path) -> tuple[Layout, dict[str, Array]]:
    """Read a safetensors file. Unless `save_tensors` wrote it, `is_buffer` selects the buffers.

    Raises ConfigError if the file is unreadable, has no parameters, or has non-finite values.
    """
    # The library's numpy reader cannot load bfloat16.
    from safetensors import SafetensorError, deserialize, safe_open

    try:
        tensors = deserialize(read_file(path))  # type: ignore[no-untyped-call]
        arrays = {name: _array(name, each) for name, each in sorted(tensors)}
        with safe_open(path, "numpy") as file:
            metadata = json.loads((file.metadata() or {}).get(_METADATA, "{}"))
    except SafetensorError as error:
        message = f"{path} is not a safetensors file ({error}); create it with comlad.save_initial"
        raise ConfigError(message, code="unreadable") from error
    listed = metadata.get("buffers", [name for name in arrays if is_buffer(name, arrays[name])])
    buffers = {name: array.shape for name, array in arrays.items() if name in listed}
    parameters = {name: array.shape for name, array in arrays.items() if name not in buffers}
    if not total_size(parameters):
        raise ConfigError(f"{path} contains no floating-point parameters", code="missing")
    dtype = np.result_type(np.float32, *{arrays[name].dtype for name in parameters})
    integers = {name: arrays[name].dtype.name for name in buffers if arrays[name].dtype.kind != "f"}
    for name, kind in integers.items():
        if (arrays[name].astype(dtype).astype(kind) != arrays[name]).any():
            message = f"tensor {name!r} has integers that {dtype} cannot hold; {_IF_CONSTANT}"
            raise ConfigError(message, code="wrong-type")
    return Layout(parameters, buffers, integers, dtype.name, metadata.get("frozen")), arrays


def named_numbers(metrics: Mapping[str, Any]) -> dict[str, float]:
    """Convert a user's metrics to floats; raises ConfigError unless they are named scalars."""
    try:
        return {name: float(x.item() if hasattr(x, "item") else x) for name, x in metrics.items()}
    except (AttributeError, RuntimeError, TypeError, ValueError) as error:
        message = f'metrics must be numbers by name, such as {{"accuracy": 0.9}} ({error})'
        raise ConfigError(message, key="metrics", code="wrong-type") from error


def is_torch(value: object) -> bool:
    return hasattr(value, "new_tensor")


def to_numpy(value: Any) -> Array:
    """Convert a tensor or an array. Half-precision tensors become float32."""
    if is_torch(value) and value.is_floating_point() and value.element_size() < 4:
        value = value.float()  # numpy has no bfloat16
    return np.asarray(value.numpy(force=True) if is_torch(value) else value)


def to_array(name: str, values: Any) -> NDArray[np.floating]:
    """Convert numbers, a tensor or a list of tensors to an array that may share their memory.

    The result is float32 for float32 input and for half-precision tensors, and otherwise float64.
    `name` identifies the argument in errors.
    """
    try:
        if _first_tensor(values) is not None:
            is_list = isinstance(values, list | tuple)
            values = [*map(to_numpy, values)] if is_list else to_numpy(values)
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
    if "torch" not in sys.modules:  # a caller with tensors has imported it
        return None
    items = values if isinstance(values, list | tuple) else [values]
    return next(filter(is_torch, items), None)


def _array(name: str, tensor: Mapping[str, Any]) -> Array:
    if (kind := tensor["dtype"]) not in _DTYPES:
        message = f"tensor {name!r} has the type {kind}, which cannot be trained; use float32"
        raise ConfigError(message, code="wrong-type")
    array = np.frombuffer(tensor["data"], _DTYPES[kind])
    if kind == "BF16":  # the upper half of a float32
        array = (array.astype(np.uint32) << 16).view(np.float32)
    if not np.isfinite(array).all():
        message = f"tensor {name!r} contains NaN or infinity; {_IF_CONSTANT}"
        raise ConfigError(message, code="not-finite")
    return array.reshape(tensor["shape"])
