"""Convert between named arrays and flat updates, and validate the arrays that clients return."""

import re
import reprlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from comlad.aggregation import aggregate_buffers
from comlad.config import invalid
from comlad.errors import ConfigError, MessageError
from comlad.tensors import BUFFERS, is_buffer

_FLOATS, _INTEGERS = "f", "iub"  # numpy dtype kinds

Arrays = Mapping[str, NDArray[Any]]


@dataclass(frozen=True, slots=True, eq=False)
class Trained:
    """A client's validated model: its parameters minus the global ones, and its buffers."""

    update: NDArray[np.floating]
    buffers: Arrays


@dataclass(frozen=True, slots=True)
class Skipped:
    """The outcome of a round that leaves the model unchanged."""

    reason: str


class GlobalModel:
    """The arrays of the global model: Q parameters, and buffers.

    The aggregator sees only the parameters; see `aggregate_buffers`.

    Args:
        arrays: Float or integer arrays by name, including at least one parameter array.
        buffers: A regular expression that matches part of each buffer's name. Integer arrays are
            always buffers.
    """

    def __init__(self, arrays: Arrays, buffers: str = BUFFERS) -> None:
        self._arrays = dict(arrays)
        self._parameters: dict[str, slice] = {}  # the position of each array in an update
        self._size = 0
        for name, array in arrays.items():
            if array.dtype.kind not in _FLOATS + _INTEGERS:
                message = f"array {name!r} must contain floats or integers, but is {array.dtype}"
                raise ConfigError(message, code="wrong-type")
            if not is_buffer(name, array, buffers):
                self._parameters[name] = slice(self._size, self._size + array.size)
                self._size += array.size
        if not self._size:
            raise ConfigError("the model has only buffers and no parameters", code="missing")
        widest = max(arrays[name].itemsize for name in self._parameters)
        self._dtype = np.dtype(np.float32 if widest <= 4 else np.float64)

    @np.errstate(over="ignore", invalid="ignore")
    def read(self, arrays: Arrays, *, are_differences: bool = False) -> Trained:
        """Validate the arrays of a reply, which are a model or its difference from the global one.

        Raises:
            MessageError: An array is missing or unknown, has the wrong shape or dtype, or is not
                finite.
        """
        if missing := self._arrays.keys() - arrays.keys():
            raise MessageError(f"array {min(missing)!r} is missing", code="missing")
        if unknown := arrays.keys() - self._arrays.keys():
            name = quoted(min(unknown))
            raise MessageError(f"array {name} is not in the global model", code="unknown-name")
        update, buffers = np.empty(self._size, self._dtype), {}
        for name, current in self._arrays.items():
            _check_like(name, sent := arrays[name], current)
            if name in self._parameters:
                values = update[self._parameters[name]]
                values[:] = sent.ravel()
                if not are_differences:
                    values -= current.ravel()
            else:
                values = current + sent if are_differences else sent
                values = buffers[name] = values.astype(current.dtype)
            if not np.isfinite(values).all():
                raise MessageError(f"array {name!r} contains infinity or NaN", code="not-finite")
        return Trained(update, buffers)

    @np.errstate(over="ignore", invalid="ignore")
    def updated(
        self, update: NDArray[np.float64], buffers: Sequence[Arrays], weights: NDArray[np.int64]
    ) -> dict[str, NDArray[Any]] | Skipped:
        """Apply the aggregated update, and take the weighted median of the replies' buffers."""
        arrays = {}
        for name, current in self._arrays.items():
            if name in self._parameters:
                new = current.ravel() + update[self._parameters[name]]
            else:
                new = aggregate_buffers(np.stack([each[name].ravel() for each in buffers]), weights)
            arrays[name] = new.reshape(current.shape).astype(current.dtype)
            if not np.isfinite(arrays[name]).all():
                return Skipped(f"array {name!r} would not be finite")
        return arrays


def check_buffers(buffers: str) -> None:
    """Raise ConfigError unless the value is a regular expression."""
    try:
        re.compile(buffers)
    except (re.error, TypeError) as error:
        raise invalid("buffers", buffers, "must be a regular expression", str(error)) from error


def quoted(text: str) -> str:
    """Quote, escape and truncate a client's text for a log line."""
    return repr(text if len(text) <= 200 else f"{text[:200]}…")


def _check_like(name: str, sent: NDArray[Any], current: NDArray[Any]) -> None:
    if sent.shape != current.shape:
        message = f"array {name!r} has shape {reprlib.repr(sent.shape)}, expected {current.shape}"
        raise MessageError(message, code="wrong-size")
    if sent.dtype.kind not in (_FLOATS if current.dtype.kind in _FLOATS else _INTEGERS):
        message = f"array {name!r} has dtype {quoted(str(sent.dtype))}, expected {current.dtype}"
        raise MessageError(message, code="wrong-type")
