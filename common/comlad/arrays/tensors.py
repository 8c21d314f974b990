"""The named tensors of a user's model, and their positions in the model's two flat vectors.

The parameters form one flat vector of shape (Q,). The buffers, such as BatchNorm's running
statistics, form a second vector of shape (B,). In each vector, the tensors are ordered by name.

A model's file may also contain frozen parameters, and further names of tied tensors, so that it is
a complete `state_dict`. Its metadata lists both, and neither is part of the vectors.
"""

import json
import re
import sys
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from math import prod
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from comlad.arrays.blocks import blocks
from comlad.arrays.tensor_files import TensorFiles, write_tensors
from comlad.errors import ConfigError, brief

# This regular expression matches the names of normalization statistics.
BUFFERS = (
    r"running_(mean|var)"  # PyTorch
    r"|moving_(mean|variance)"  # Keras
    r"|batch_stats"  # Flax Linen
    r"|\b(mean|var)_ema\b"  # Haiku
    r"|\w\W+(mean|var|variance)(\W+value)?\W*$"  # Flax NNX: the last component, as in "norm/mean"
)
# `save_tensors` stores its own metadata under this key of a safetensors file's metadata.
_METADATA_KEY = "comlad"
# Ties enlarge a model's file by at most this factor, so that a server cannot fill a device's disk.
_MAX_TIED_FACTOR = 100
_BFLOAT16_SPACING = 2.0**-7  # relative to the value
FLOAT16_SPACING = 2.0**-24  # of subnormal values, whose rounding error is absolute
_KEEP_LOCAL_HINT = (
    "if it is a constant, list it in keep_local of comlad.save_initial and comlad.join"
)

Array = NDArray[Any]
Shapes = Mapping[str, tuple[int, ...]]


@dataclass(frozen=True)
class Layout:
    """The names and shapes of the tensors that the server and the devices share.

    Attributes:
        parameters: Maps the name of each trainable tensor to its shape, in the vector's order.
        buffers: Maps the name of each buffer to its shape, in the vector's order.
        integers: Maps the name of each integer or boolean buffer to its original dtype.
        dtype: The dtype of both vectors, "float32" or "float64".
        frozen: The checksum of the frozen tensors in an initial file of version 0.4.0. Only devices
            of that version read it, and they require the key.
        unsent: A summary of the tensors that are never sent, which only training scripts decode.
            It is None if the initial file has none.
        tied: Maps each further name of a tied tensor to its name in `parameters` or `buffers`.
    """

    parameters: Shapes
    buffers: Shapes
    integers: Mapping[str, str]
    dtype: str = "float32"
    frozen: int | None = None
    unsent: str | None = None
    tied: Mapping[str, str] = field(default_factory=dict)

    def to_json(self) -> str:
        return json.dumps(asdict(self))

    def to_metadata(self, frozen: Collection[str]) -> dict[str, str]:
        """The metadata from which `read_layout` restores this layout, as `save_tensors` writes it.

        Args:
            frozen: The names of the frozen parameters in the file.
        """
        metadata = {
            "buffers": list(self.buffers),
            "unsent": self.unsent,
            "tied": self.tied,
            "frozen_names": list(frozen),
        }
        # Some loaders refuse a file that has metadata, but no "format".
        return {"format": "pt", _METADATA_KEY: json.dumps(metadata)}

    @classmethod
    def from_json(cls, text: str | bytes) -> Layout:
        """Read the result of `to_json`; raises ConfigError if it is malformed."""
        try:
            table = json.loads(text)
            parameters = _parse_shapes(table["parameters"])
            buffers = _parse_shapes(table["buffers"])
            shapes = [*parameters.values(), *buffers.values()]
            has_negative_size = any(min(shape, default=0) < 0 for shape in shapes)
            if table["dtype"] not in ("float32", "float64") or has_negative_size:
                raise ValueError("a type or a shape is invalid")

            types = table["integers"]
            integers = {name: np.dtype(types[name]).name for name in buffers if name in types}
            return cls(
                parameters=parameters,
                buffers=buffers,
                integers=integers,
                dtype=table["dtype"],
                frozen=table["frozen"],
                unsent=table.get("unsent"),
                tied=_parse_ties(table.get("tied", {}), {**parameters, **buffers}),
            )
        except (ArithmeticError, AttributeError, LookupError, TypeError, ValueError) as error:
            raise ConfigError(f"the list of the model's tensors is malformed: {error}") from error


def _parse_shapes(table: Mapping[str, Any]) -> Shapes:
    return {name: tuple(int(size) for size in shape) for name, shape in table.items()}


def _parse_ties(table: Mapping[str, str], shapes: Shapes) -> dict[str, str]:
    """Check `Layout.tied`, and drop all ties if they would make a file unreasonably large."""
    tied_shapes = {alias: shapes[name] for alias, name in table.items()}
    if not shapes.keys().isdisjoint(tied_shapes):
        raise ValueError("a tensor is listed twice")
    if total_size(tied_shapes) > _MAX_TIED_FACTOR * total_size(shapes):
        return {}
    return dict(table)


def total_size(shapes: Shapes) -> int:
    """The number of values in all tensors, which is the length of their flat vector."""
    return sum(prod(shape) for shape in shapes.values())


def views(shapes: Shapes, vector: Array) -> Iterator[tuple[str, Array]]:
    """Yield the name of each tensor, and a view of its part of `vector` in the tensor's shape."""
    start = 0
    for name, shape in shapes.items():
        stop = start + prod(shape)
        yield name, vector[start:stop].reshape(shape)
        start = stop


def flatten(shapes: Shapes, arrays: Mapping[str, Array], dtype: str) -> Array:
    """Copy named arrays into a new flat vector."""
    vector = np.empty(total_size(shapes), dtype)
    for name, view in views(shapes, vector):
        view[...] = arrays[name]
    return vector


def is_buffer(name: str, array: Any, pattern: str = BUFFERS) -> bool:
    """Return True if a tensor is not floating-point, or if its name matches the pattern.

    `pattern` is a regular expression; an empty one matches nothing.
    """
    if not is_floating(array):
        return True
    return bool(pattern) and re.search(pattern, name) is not None


def save_tensors(
    path: Path,
    tensors: Mapping[str, Any],
    buffers: Collection[str],
    unsent: str | None,
    *,
    tied: Mapping[str, str],
    frozen: Collection[str],
) -> None:
    """Write a safetensors file from which `read_tensors` can restore the `Layout`.

    Args:
        path: The file to write.
        tensors: All tensors by name, as arrays or PyTorch tensors.
        buffers: The names of the tensors that are buffers.
        unsent: The summary of the tensors that are never sent, if any.
        tied: The value of `Layout.tied`.
        frozen: The names of the tensors that are frozen parameters.
    """
    metadata = {
        "buffers": sorted(buffers),
        "unsent": unsent,
        "tied": dict(tied),
        "frozen_names": sorted(frozen),
    }
    write_tensors(path, _Converted(tensors), {_METADATA_KEY: json.dumps(metadata)})


class _Converted(Mapping[str, Array]):
    """Converts each tensor to numpy only when it is looked up."""

    def __init__(self, tensors: Mapping[str, Any]) -> None:
        self._tensors = tensors

    def __getitem__(self, name: str) -> Array:
        return to_numpy(self._tensors[name])

    def __iter__(self) -> Iterator[str]:
        return iter(self._tensors)

    def __len__(self) -> int:
        return len(self._tensors)


def read_tensors(path: Path) -> tuple[Layout, TensorFiles]:
    """Check a model's safetensors files, and return its layout and its arrays by name.

    Raises:
        ConfigError: The file is unreadable, has no parameters, or has values that are not finite or
            that the flat vectors cannot represent.
    """
    arrays = TensorFiles(path)
    layout = _layout_of(arrays, path)
    for name in (*layout.parameters, *layout.buffers):
        _require_finite(name, arrays[name])

    dtype = layout.dtype
    for name, integer_dtype in layout.integers.items():
        round_trip = arrays[name].astype(dtype).astype(integer_dtype)
        if (round_trip != arrays[name]).any():
            message = f"tensor {name!r} has integers that {dtype} cannot hold; {_KEEP_LOCAL_HINT}"
            raise ConfigError(message, code="wrong-type")
    return layout, arrays


def read_layout(path: Path) -> Layout:
    """Read the layout from the headers of a model's safetensors files, without any of its values.

    A file from `save_tensors` lists its buffers. For any other file, `is_buffer` selects them.

    Raises:
        ConfigError: The file is unreadable, or has no parameters.
    """
    return _layout_of(TensorFiles(path), path)


def _layout_of(files: TensorFiles, path: Path) -> Layout:
    default_buffers = [name for name, tensor in files.stored.items() if is_buffer(name, tensor)]
    try:
        metadata = _own_metadata(files)
        buffer_names = set(metadata.get("buffers", default_buffers))
        ties = metadata.get("tied", {})
        not_sent = {*ties, *metadata.get("frozen_names", ())}
        stored = {name: tensor for name, tensor in files.stored.items() if name not in not_sent}
        tied = _parse_ties(ties, {name: tensor.shape for name, tensor in stored.items()})
    except (AttributeError, LookupError, RecursionError, TypeError, ValueError) as error:
        message = f"{path} has malformed metadata; save the model again with comlad.save_initial"
        raise ConfigError(message, code="unreadable") from error

    buffers = {name: tensor.shape for name, tensor in stored.items() if name in buffer_names}
    parameters = {name: tensor.shape for name, tensor in stored.items() if name not in buffers}
    if not total_size(parameters):
        raise ConfigError(f"{path} contains no floating-point parameters", code="missing")

    parameter_dtypes = {stored[name].dtype for name in parameters}
    integers = {name: stored[name].dtype.name for name in buffers if stored[name].dtype.kind != "f"}
    return Layout(
        parameters=parameters,
        buffers=buffers,
        integers=integers,
        dtype=np.result_type(np.float32, *parameter_dtypes).name,
        frozen=metadata.get("frozen"),
        unsent=metadata.get("unsent"),
        tied=tied,
    )


def read_frozen(files: TensorFiles) -> dict[str, Array]:
    """Read the frozen parameters from files that `read_tensors` has checked."""
    names = set(_own_metadata(files).get("frozen_names", ()))
    return {name: files[name] for name in files if name in names}


def _own_metadata(files: TensorFiles) -> dict[str, Any]:
    """The metadata that `save_tensors` wrote; empty for the files of other programs."""
    metadata: dict[str, Any] = {}
    for file_metadata in files.metadata:
        metadata |= json.loads(file_metadata.get(_METADATA_KEY, "{}"))
    return metadata


def named_numbers(metrics: Mapping[str, Any]) -> dict[str, float]:
    """Convert a user's metrics to floats; raises ConfigError unless they are named scalars."""
    if not hasattr(metrics, "items"):
        raise _metrics_error(f"the metrics are {brief(metrics)}")

    numbers = {}
    for name, value in metrics.items():
        if not isinstance(name, str):
            raise _metrics_error(f"the metric name {name!r:.80} is not a string")
        try:
            scalar = value.item() if hasattr(value, "item") else value
            numbers[name] = float(scalar)
        except (OverflowError, RuntimeError, TypeError, ValueError) as error:
            raise _metrics_error(f"the metric {name!r:.80} is {brief(value)}") from error
    return numbers


def _metrics_error(problem: str) -> ConfigError:
    fix = 'give each metric a name and a single number, as in {"accuracy": 0.9}'
    return ConfigError(f"{problem}; {fix}", key="metrics", code="wrong-type")


def is_torch(value: object) -> bool:
    """Return True for a PyTorch tensor, without importing PyTorch."""
    return hasattr(value, "new_tensor")


def is_floating(tensor: Any) -> bool:
    """Return True if a PyTorch tensor or a numpy array has a real floating-point type."""
    if is_torch(tensor):
        return bool(tensor.is_floating_point())
    # The bfloat16 of JAX and Keras comes from ml_dtypes, and numpy does not know its kind.
    return tensor.dtype.kind == "f" or "float" in tensor.dtype.name


def is_half_precision(tensor: Any) -> bool:
    """Return True if a PyTorch tensor or a numpy array holds floats of at most 16 bits."""
    return is_floating(tensor) and bool(tensor.dtype.itemsize <= 2)


def to_numpy(value: Any) -> Array:
    """Convert a tensor or an array. Half-precision values become float32."""
    if not is_torch(value):
        array = np.asarray(value)
        return array.astype(np.float32) if is_half_precision(array) else array
    if value.is_floating_point() and value.element_size() < 4:
        value = value.cpu().float()  # numpy has no bfloat16
    return np.asarray(value.numpy(force=True))


def equal_up_to_rounding(first: Array, second: Array) -> bool:
    """Return True if two arrays have one shape, and a cast to 16 bits explains any difference."""
    if first.shape != second.shape:
        return False
    flat_first = first.reshape(-1)
    flat_second = second.reshape(-1)
    return all(
        np.allclose(
            flat_first[block],
            flat_second[block],
            rtol=_BFLOAT16_SPACING,
            atol=FLOAT16_SPACING,
            equal_nan=True,
        )
        for block in blocks(first.size)
    )


def to_array(name: str, values: Any) -> NDArray[np.floating]:
    """Convert numbers, a tensor or a list of tensors to an array that may share their memory.

    The result is float32 for float32 input and for half-precision tensors, and otherwise float64.

    Raises:
        ConfigError: The values are not real numbers. The error calls the argument `name`.
    """
    try:
        if _first_tensor(values) is not None:
            if isinstance(values, list | tuple):
                values = [to_numpy(item) for item in values]
            else:
                values = to_numpy(values)
        array = np.asarray(values)
        if np.iscomplexobj(array):  # numpy would drop the imaginary parts
            raise TypeError(f"it has {array.dtype} values")
        if array.dtype == np.float32:
            return array
        return np.asarray(array, np.float64)
    except (TypeError, ValueError) as error:
        message = f"{name} cannot be converted to an array of real numbers: {error}"
        raise ConfigError(message, key=name, code="wrong-type") from error


def to_type_of(original: object, array: NDArray[Any]) -> Any:
    """Convert a result back to a PyTorch tensor if the input `original` consisted of tensors.

    The result is on the device of the first tensor. It has the widest float type of the input, so
    that a single vector cannot lower its precision. For any other input, `array` is returned
    unchanged.
    """
    tensor = _first_tensor(original)
    if tensor is None:
        return array
    dtype = _widest_float_type(original if isinstance(original, list | tuple) else [original])
    # Copy, because an aggregator may return a row of its input.
    return sys.modules["torch"].tensor(array, dtype=dtype, device=tensor.device)


def _widest_float_type(vectors: Sequence[Any]) -> Any:
    """The widest PyTorch float type that is needed for these tensors and arrays."""
    torch = sys.modules["torch"]
    arrays = [to_array("vectors", each) for each in vectors if not is_torch(each)]
    dtypes = {torch.float32 if array.dtype == np.float32 else torch.float64 for array in arrays}
    dtypes |= {each.dtype for each in vectors if is_torch(each) and each.is_floating_point()}
    if not dtypes:  # all tensors have integers
        return torch.float64

    size = max(dtype.itemsize for dtype in dtypes)
    widest = [dtype for dtype in dtypes if dtype.itemsize == size]
    # Of two types with the same size, such as float16 and bfloat16, neither contains the other.
    return widest[0] if len(widest) == 1 else torch.float32


def _first_tensor(values: object) -> Any:
    if "torch" not in sys.modules:  # a caller with tensors has imported it
        return None
    items = values if isinstance(values, list | tuple) else [values]
    return next((item for item in items if is_torch(item)), None)


def _require_finite(name: str, array: Array) -> None:
    if not np.isfinite(array).all():
        message = (
            f"tensor {name!r} contains NaN or infinity; if the first forward pass initializes it, "
            f"run one before you save the model; {_KEEP_LOCAL_HINT}"
        )
        raise ConfigError(message, code="not-finite")
