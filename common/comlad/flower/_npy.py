"""Read the arrays of Flower's messages, which may be malformed."""

import reprlib
from io import BytesIO
from math import prod
from typing import Any, Protocol

import numpy as np
from numpy.lib import format as npy
from numpy.typing import NDArray

from comlad.errors import MessageError
from comlad.fedavg import quoted


class SerializedArray(Protocol):
    """A `flwr.app.Array`: an array as the bytes of an .npy file."""

    stype: str
    data: bytes


def read_array(name: str, sent: SerializedArray) -> NDArray[Any]:
    """Deserialize a numeric array without copying it; raises MessageError if it is malformed.

    `numpy.load` would first allocate whatever size the header claims.
    """
    array = f"array {quoted(name)}"
    if sent.stype != "numpy.ndarray":
        message = f"{array} is serialized as {quoted(sent.stype)}, expected 'numpy.ndarray'"
        raise MessageError(message, code="wrong-type")
    file = BytesIO(sent.data)
    try:
        if (version := npy.read_magic(file)) != (1, 0):
            raise ValueError(f"version {version}, expected (1, 0)")
        shape, is_fortran, dtype = npy.read_array_header_1_0(file)
        if dtype.kind not in "fiub":  # an object array would read the bytes as pointers
            raise ValueError(f"dtype {dtype} is not numeric")
        if (size := len(sent.data) - file.tell()) != prod(shape) * dtype.itemsize:
            raise ValueError(f"shape {reprlib.repr(shape)} does not match {size} bytes of data")
        return np.ndarray(shape, dtype, sent.data, file.tell(), order="F" if is_fortran else "C")
    except Exception as error:  # the header is parsed as Python, which can fail in many ways
        raise MessageError(f"{array} is not a valid .npy file: {quoted(str(error))}") from error
