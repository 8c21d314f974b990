"""Copy weights between a user's model and the flat vectors of a run.

A model is a PyTorch module, or a dict of modules, tensors and numpy arrays. Its tensors are looked
up on every use, because moving a module to an accelerator replaces its buffers. PyTorch is never
imported here. Reading a sharded tensor is a collective, in which all ranks must take part.
"""

import sys
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import numpy as np

from comlad.arrays.blocks import blocks
from comlad.arrays.tensors import Array, Layout, Shapes, is_floating, is_torch, to_numpy, views
from comlad.arrays.torch_internals import inner_tensors
from comlad.errors import ConfigError, join_names
from comlad_device.script.model.classification import classify, matching_names, modules_by_prefix
from comlad_device.script.model.sharded import assign, full_value

# A tensor is read in blocks of this many values. Smaller transfers from an accelerator are slow.
_BLOCK_VALUES = 2**20
# Bit patterns come in pieces of this many values, which limits the temporary memory of their sums.
_PIECE_VALUES = 2**22
_INTEGER_TYPES = {1: "int8", 2: "int16", 4: "int32", 8: "int64"}  # by their size in bytes

# A method of `ModelTensors` that reads the tensors, and updates a flat vector.
Reader = Callable[["ModelTensors", Shapes, Array], Array]


class ModelTensors:
    """The current tensors of a model.

    Attributes:
        by_name: The tensors of a dict, or of a module's `state_dict`. A tied tensor appears under
            each of its names.
        names: The names in `by_name`, and those of the tensors that `state_dict` omits.
        modules: The model if it is a PyTorch module, and otherwise the modules in the dict.
        buffers: The names of the buffers, such as BatchNorm statistics.
        frozen: The names of the parameters that do not require gradients.
        non_persistent: The names of the buffers that `state_dict` omits.
        local: The names in `by_name` that match `keep_local`, or are tied to a name that does.
        sent_names: One list of names per tensor that is sent. A tied tensor has several names.
        unsent: The frozen parameters and non-persistent buffers by name, unless they are local.
    """

    def __init__(
        self, model: Any, keep_local: Iterable[str], buffers: Iterable[str] | None = None
    ) -> None:
        self._model = model
        classified = classify(model, buffers)
        self.by_name = classified.by_name
        self.buffers = classified.buffer_names
        self.frozen = classified.frozen_names
        self.non_persistent = set(classified.omitted_buffers)
        self.modules = list(modules_by_prefix(model).values())

        all_tensors = self.by_name | classified.omitted_parameters | classified.omitted_buffers
        self.names = all_tensors.keys()

        names_by_tensor: dict[int, list[str]] = {}
        for name, tensor in self.by_name.items():
            names_by_tensor.setdefault(id(tensor), []).append(name)

        matched = matching_names(list(self.names), keep_local, argument="keep_local")
        self.local: set[str] = set()
        self.sent_names: list[list[str]] = []
        for names in names_by_tensor.values():
            if matched.intersection(names):
                self.local.update(names)
            elif names[0] not in self.frozen:
                self.sent_names.append(names)

        local_ids = {id(all_tensors[name]) for name in matched}
        self.unsent = {
            name: tensor
            for name, tensor in all_tensors.items()
            if (name in self.frozen or name not in self.by_name) and id(tensor) not in local_ids
        }

    @property
    def device(self) -> str:
        """The PyTorch device of the first tensor that is sent; "cpu" for other kinds of arrays."""
        sent = (self.by_name[names[0]] for names in self.sent_names)
        return next((str(tensor.device) for tensor in sent if is_torch(tensor)), "cpu")

    def check(self, layout: Layout) -> None:
        """Raise ConfigError unless the model has the server's tensors, and trains no others."""
        shapes = {**layout.parameters, **layout.buffers}
        self._check_server_tensors(shapes)

        for names in self.sent_names:
            on_server = [name for name in names if name in shapes]
            if not on_server:
                raise _mismatch_error(f"the server's model lacks the tensor {names[0]!r}")
            name = on_server[0]
            if len(on_server) > 1:
                raise _mismatch_error(
                    f"{name!r} and {on_server[1]!r} are tied, but not on the server"
                )

            if (names[0] in self.buffers) != (name in layout.buffers):
                raise _mismatch_error(f"{name!r} is a buffer only here or only on the server")

    def _check_server_tensors(self, shapes: Shapes) -> None:
        for name, server_shape in shapes.items():
            if name not in self.by_name:
                extra = [names[0] for names in self.sent_names if shapes.keys().isdisjoint(names)]
                raise _mismatch_error(
                    f"the model lacks the server's tensor {name!r} (only in this model: "
                    f"{join_names(extra, max_count=3) or 'none'})"
                )
            if name in self.local:
                continue

            shape = tuple(self.by_name[name].shape)
            if shape != server_shape:
                raise _mismatch_error(
                    f"tensor {name!r} has shape {shape} in this model, "
                    f"but {server_shape} on the server"
                )

    def load(self, shapes: Shapes, vector: Array) -> None:
        """Set the tensors that are not local from a flat vector, in place if possible.

        Args:
            shapes: The shape of each tensor by name, in the order of the vector.
            vector: A floating-point array of shape (total size of `shapes`,). Its values are cast
                to each tensor's dtype, and rounded for integer and boolean tensors.
        """
        for name, view in views(shapes, vector):
            if name in self.local:
                continue
            tensor = self.by_name[name]
            # A cast would truncate. `asarray` is needed because `rint` turns 0-d arrays to scalars.
            values = view if is_floating(tensor) else np.asarray(np.rint(view))

            if is_torch(tensor):
                assign(tensor, sys.modules["torch"].from_numpy(values))
            elif self._can_write_in_place(name):
                tensor[...] = values
            elif hasattr(self._model[name], "assign"):  # a variable of Keras or TensorFlow
                self.by_name[name] = values.astype(tensor.dtype)
                self._model[name].assign(self.by_name[name])
            else:  # for example, a JAX array
                replacement = values.astype(tensor.dtype)
                self._model[name] = replacement
                self.by_name[name] = replacement

    def _can_write_in_place(self, name: str) -> bool:
        """Return True if writing to a numpy array in `by_name` changes the user's model."""
        array = self.by_name[name]
        was_converted = array is not self._model[name]
        return not was_converted and bool(array.flags.writeable)

    def read_into(self, shapes: Shapes, vector: Array) -> Array:
        """Copy the tensors that are not local into a flat vector, and return that vector.

        Args:
            shapes: The shape of each tensor by name, in the order of the vector.
            vector: An array of shape (total size of `shapes`,). The positions of local tensors are
                left unchanged.
        """
        for name, view in views(shapes, vector):
            if name not in self.local:
                self._read_tensor(name, view)
        return vector

    def read_rounded_into(self, shapes: Shapes, vector: Array) -> Array:
        """Like `read_into` after `load`, but read only the tensors whose rounding is unknown."""
        for name, view in views(shapes, vector):
            tensor = self.by_name[name]
            if name in self.local or _holds_exactly(tensor, vector.dtype):
                continue
            if is_torch(tensor) and is_plain(tensor) and is_floating(tensor):
                _round_in_place(view, tensor.dtype)  # saves a download from an accelerator
            else:
                self._read_tensor(name, view)
        return vector

    @np.errstate(over="ignore", invalid="ignore")
    def subtract_from(self, shapes: Shapes, vector: Array) -> Array:
        """Subtract the tensors from a flat vector, and return it. Local positions become zero."""
        for name, view in views(shapes, vector):
            if name in self.local:
                view[...] = 0
                continue
            for part, values in self._blocks(name, view):
                np.subtract(part, values.astype(part.dtype, copy=False), out=part)
        return vector

    def _read_tensor(self, name: str, view: Array) -> None:
        for part, values in self._blocks(name, view):
            part[...] = values

    def _blocks(self, name: str, view: Array) -> Iterator[tuple[Array, Array]]:
        """Yield each block of a tensor's view of a flat vector, and the tensor's values there."""
        tensor = full_value(self.by_name[name])
        if view.size <= _BLOCK_VALUES or not is_plain(tensor):
            yield view, to_numpy(tensor)
            return

        flat_view = view.reshape(-1)
        flat_tensor = tensor.reshape(-1)
        for block in blocks(view.size, _BLOCK_VALUES):
            yield flat_view[block], to_numpy(flat_tensor[block])


def is_plain(tensor: Any) -> bool:
    """Return False for a subclass of PyTorch's tensor, such as a sharded or quantized one."""
    return not is_torch(tensor) or type(tensor.detach()) is sys.modules["torch"].Tensor


def _holds_exactly(tensor: Any, dtype: np.dtype[Any]) -> bool:
    """Return True if a tensor stores all values of this type without rounding."""
    return is_plain(tensor) and str(tensor.dtype).removeprefix("torch.") == dtype.name


def _round_in_place(values: Array, torch_dtype: Any) -> None:
    flat = sys.modules["torch"].from_numpy(values.reshape(-1))
    for block in flat.split(_BLOCK_VALUES):
        block.copy_(block.to(torch_dtype))


def plain_parts(tensor: Any) -> Iterator[Any]:
    """Yield the ordinary real-valued PyTorch tensors that store a tensor's values.

    A subclass, such as a quantized weight of torchao, may support few operations itself.
    """
    wrapped = inner_tensors(tensor)
    if wrapped is not None:
        for inner in filter(is_torch, wrapped):
            yield from plain_parts(inner)
        return

    torch = sys.modules["torch"]
    part = tensor.detach()
    if part.is_quantized:
        yield part.int_repr()
    elif part.layout != torch.strided:  # a sparse tensor
        entries = part.to_sparse_coo().coalesce()
        yield entries.indices()
        yield from plain_parts(entries.values())
    elif part.is_complex():
        yield torch.view_as_real(part.resolve_conj())
    elif not part.is_meta:  # an offloaded weight has no values here
        yield part


def bit_patterns(tensor: Any) -> Iterator[Any]:
    """Yield the values of a PyTorch tensor as flat pieces of integers, on the tensor's device."""
    torch = sys.modules["torch"]
    for part in plain_parts(tensor):
        integer_type = getattr(torch, _INTEGER_TYPES[part.element_size()])
        yield from part.reshape(-1).view(integer_type).split(_PIECE_VALUES)


def _mismatch_error(problem: str) -> ConfigError:
    fix = (
        "use the model with which the run began, with the same trainable tensors, keep_local= and "
        "buffers=, or create problem.initial again with comlad.save_initial"
    )
    return ConfigError(f"{problem}; {fix}", key="model", code="mismatch")
