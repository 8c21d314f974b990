"""Pickle values that contain large arrays, without copying them and without fixing their device.

The memory of tensors and numpy arrays stays outside the pickle. The result is a lazy vector of
bytes, which reads each block from the array's own memory, or downloads it from an accelerator:

    pickle | last buffer | ... | second buffer | first buffer

The pickle locates a buffer by its distance from the end, which is known as soon as it is added.

A tensor that was on the model's device returns to the model's current device. Any other tensor
returns to its own device if this machine has it. If the model was on the CPU, comlad must guess
which tensors belong with it.
"""

import io
import pickle
import sys
from bisect import bisect_right
from collections.abc import Hashable, Sequence
from hashlib import sha256
from itertools import accumulate
from typing import Any, NamedTuple

import numpy as np

from comlad.arrays.lazy import LazyVector
from comlad.arrays.tensors import Array, to_numpy
from comlad.arrays.torch_internals import storage_contents, storage_of


class _Buffer(NamedTuple):
    from_end: int  # the number of bytes from the start of the buffer to the end of the vector
    size: int


class _Device(NamedTuple):
    name: str
    follows_model: bool


class _Storage(NamedTuple):
    """The memory of one or more PyTorch tensors. Their shapes and strides are in the pickle."""

    buffer: _Buffer
    dtype: Any
    device: _Device


class Placement(NamedTuple):
    """Where a model lies.

    Attributes:
        device: The name of its PyTorch device, such as "cuda:1".
        meshes: The device meshes of its sharded tensors, in the order of the tensors.
    """

    device: str = "cpu"
    meshes: Sequence[Any] = ()


class ArrayPickler(pickle.Pickler):
    """Serializes one value of a script whose model has this placement."""

    def __init__(self, model: Placement) -> None:
        self._file = io.BytesIO()
        super().__init__(self._file, pickle.HIGHEST_PROTOCOL)
        self._model_device = model.device
        self._mesh_indices = {id(mesh): index for index, mesh in enumerate(model.meshes)}
        self._buffers: list[Any] = []  # flat arrays and tensors of bytes
        self._total_size = 0
        self._storages: dict[Hashable, _Buffer] = {}

    def serialize(self, value: Any) -> LazyVector:
        """Return the bytes of a value, whose arrays must not change until these have been read."""
        self.dump(value)
        header = np.frombuffer(self._file.getvalue(), np.uint8)
        return _concatenated([header, *reversed(self._buffers)])

    def persistent_id(self, value: Any) -> Any:
        if isinstance(value, pickle.PickleBuffer):
            return self._add(np.asarray(value.raw()))
        torch = sys.modules.get("torch")
        if torch is None:
            return None
        if torch.is_storage(value):
            return self._add_storage(value)
        if isinstance(value, torch.device):
            return self._describe(value, is_like_weights=True)
        return self._mesh_indices.get(id(value))

    def reducer_override(self, value: Any) -> Any:
        if not is_torch_generator(value):
            return NotImplemented
        device = "cpu" if value.device.type == "cpu" else value.device  # a name never moves
        return _new_generator, (device, value.get_state())

    def _add(self, data: Any) -> _Buffer:
        self._buffers.append(data)
        self._total_size += len(data)
        return _Buffer(from_end=self._total_size, size=len(data))

    def _add_storage(self, storage: Any) -> _Storage:
        data, dtype = storage_contents(storage)
        key = (data.device, data.data_ptr(), len(data))
        if key not in self._storages:  # views of one tensor share their storage
            self._storages[key] = self._add(data)

        is_narrow_float = dtype.is_floating_point and dtype.itemsize <= 4  # MPS has no float64
        is_like_weights = is_narrow_float and len(data) > dtype.itemsize
        device = self._describe(data.device, is_like_weights=is_like_weights)
        return _Storage(self._storages[key], dtype, device)

    def _describe(self, device: Any, *, is_like_weights: bool) -> _Device:
        # Step counts and the states of random generators stay on the CPU if the model leaves it.
        is_movable = is_like_weights or device.type != "cpu"
        return _Device(str(device), follows_model=is_movable and str(device) == self._model_device)


class ArrayUnpickler(pickle.Unpickler):
    """Reads the bytes that `ArrayPickler` has produced. The arrays get their own memory.

    Args:
        model: The placement of the model in this process.
    """

    def __init__(self, data: bytes, model: Placement) -> None:
        super().__init__(io.BytesIO(data))
        self._data = np.frombuffer(data, np.uint8)
        self._model = model
        self._storages: dict[_Buffer, Any] = {}

    def persistent_load(self, key: int | _Buffer | _Device | _Storage) -> Any:
        if isinstance(key, int):
            return self._model.meshes[key]
        if isinstance(key, _Buffer):
            return self._read(key).copy()
        if isinstance(key, _Device):
            return self._place(key)

        # Empty buffers are indistinguishable, but their tensors may grow separately.
        if key.buffer not in self._storages or key.buffer.size == 0:
            torch = sys.modules["torch"]
            data = torch.tensor(self._read(key.buffer), device=self._place(key.device))
            self._storages[key.buffer] = data
        return storage_of(self._storages[key.buffer], key.dtype)

    def _read(self, buffer: _Buffer) -> Array:
        start = len(self._data) - buffer.from_end
        return self._data[start : start + buffer.size]

    def _place(self, saved: _Device) -> Any:
        torch = sys.modules["torch"]
        if saved.follows_model:
            return torch.device(self._model.device)

        device = torch.device(saved.name)
        backend = getattr(torch, device.type, None)  # the meta device has none
        if backend is None or (device.index or 0) < backend.device_count():
            return device
        return torch.device(device.type if backend.device_count() else self._model.device)


def is_torch_generator(value: Any) -> bool:
    return "torch" in sys.modules and isinstance(value, sys.modules["torch"].Generator)


def _new_generator(device: Any, state: Any) -> Any:
    generator = sys.modules["torch"].Generator(device)
    set_generator_state(generator, state)
    return generator


def set_generator_state(generator: Any, state: Any) -> None:
    """Restore a generator of PyTorch. The state of a different backend can only serve as a seed."""
    if len(state) == len(generator.get_state()):
        generator.set_state(state)
    else:
        digest = sha256(state.numpy().data).digest()
        generator.manual_seed(int.from_bytes(digest[:8]))


def to_bytes(vector: LazyVector) -> bytes:
    """Read a whole vector."""
    file = io.BytesIO()
    for _, values in vector.blocks():
        file.write(values.data)
    return file.getvalue()


def _concatenated(parts: Sequence[Any]) -> LazyVector:
    """Join flat arrays and tensors of bytes. Only a block that spans several parts is copied."""
    starts = list(accumulate(map(len, parts), initial=0))

    def read(block: slice) -> Array:
        pieces = []
        index = bisect_right(starts, block.start) - 1
        while starts[index] < block.stop:
            offset = starts[index]
            inside = slice(max(block.start - offset, 0), block.stop - offset)
            pieces.append(to_numpy(parts[index][inside]))
            index += 1
        return pieces[0] if len(pieces) == 1 else np.concatenate(pieces)

    return LazyVector(starts[-1], np.dtype(np.uint8), read)
