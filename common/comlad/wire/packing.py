"""Lossless compression of the arrays in a dataset.

zlib does the compression. On its own it is slow and weak on 8-byte numbers, so three steps come
first. All of them work on bit patterns, which preserves −0.0 and the payload of a NaN.

1. Elements that repeat those of an earlier array, such as the labels of tokens, are left out.
2. The remaining elements become small codes: indices into a table of the distinct values, or
   differences from the smallest integer. Standardized features get one table for each column.
3. The codes are split into byte planes: all lowest bytes, then all second bytes, and so on.

The compressed bytes depend on the build of zlib. Only the decoded arrays are the same everywhere.
"""

import zlib
from collections.abc import Sequence
from math import log2, prod
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from comlad.algorithms.compression import Buffer
from comlad.arrays.blocks import blocks
from comlad.problems import Arrays
from comlad.v1 import dataset_pb2 as pb
from comlad.wire.pieces import as_field, total_size
from comlad.wire.views import Views

_Bits = NDArray[np.unsignedinteger[Any]]  # bit patterns or codes

_MIN_PACKED_BYTES = 2**10
# A step must shrink its input to this fraction; otherwise it is not worth the time.
_USEFUL_RATIO = 0.8
_USEFUL_PLANE_RATIO = 0.95
# The shifts at which an array may repeat an earlier one. Next-token labels have the shift 1.
_SHIFTS = (0, 1)
_MAX_TABLE_LENGTH = 2**16
_MIN_USES_PER_ENTRY = 4  # of a table, on average
_MAX_OFFSET_CODE = 2**24 - 1  # integers with a wider range may be shorter with a table
_MIN_COLUMN_LENGTH = 64
_MAX_COLUMNS = 2**14
_COLUMN_FRAMING_BYTES = 32  # a typical size
_STEP = 2**20  # the number of elements that are processed at once; it limits temporary memory
# The compression ratio is estimated from this many evenly spaced windows.
_SAMPLE_WINDOWS = 4
_WINDOW_LENGTH = 2**13
_MAX_DEFLATE_RATIO = 1032  # a limit of the format


class _Column(NamedTuple):
    """Elements and the way in which they become codes.

    Attributes:
        bits: The bit patterns, shape (n,).
        width: The number of bytes in a code.
        table: The sorted distinct bit patterns, if the codes are indices.
        offset: Without a table, each code is the element minus this offset.
    """

    bits: _Bits
    width: int
    table: _Bits | None = None
    offset: int = 0

    def estimated_size(self) -> float:
        """The number of bytes if all codes are equally frequent."""
        if self.table is None:
            return _COLUMN_FRAMING_BYTES + len(self.bits) * self.width
        code_bytes = len(self.bits) * log2(len(self.table)) / 8
        return _COLUMN_FRAMING_BYTES + self.table.nbytes + code_bytes

    def planes(self) -> NDArray[np.uint8]:
        """The bytes of the codes, shape (width, n), with the least significant ones first."""
        planes = np.empty((self.width, len(self.bits)), np.uint8)
        codes: NDArray[np.integer[Any]]
        for part in blocks(len(self.bits), _STEP):
            if self.table is None:
                codes = self.bits[part] - np.int64(self.offset).astype(self.bits.dtype)
            else:
                codes = self.table.searchsorted(self.bits[part])
            little_endian = codes.astype(codes.dtype.newbyteorder("<"), copy=False)
            code_bytes = little_endian.view(np.uint8).reshape(len(codes), -1)
            planes[:, part] = code_bytes[:, : self.width].T
        return planes


def pack(array: NDArray[Any], earlier: Arrays) -> list[Buffer] | None:
    """Serialize an array as a `PackedElements`; None if that would save too little.

    Args:
        array: A contiguous little-endian array.
        earlier: The arrays that precede it in the dataset, in the same layout.
    """
    if array.nbytes < _MIN_PACKED_BYTES:
        return None

    head = pb.PackedElements()
    remaining = array
    if repetition := _find_repetition(array, earlier):
        head.source, head.shift, is_copied = repetition
        head.is_copied = _deflate(np.packbits(is_copied, bitorder="little"))
        remaining = array.reshape(-1)[~is_copied]

    columns = _choose_columns(remaining) if remaining.size else []
    if not repetition and not _is_compressible(columns):
        return None

    pieces: list[Buffer] = [head.SerializeToString()]
    for column in columns:
        pieces += as_field(pb.PackedElements.COLUMNS_FIELD_NUMBER, _encode_column(column))
    return pieces if total_size(pieces) < array.nbytes else None


def unpack(
    packed: pb.PackedElements, views: Views, dtype: np.dtype[Any], count: int, earlier: Arrays
) -> NDArray[Any]:
    """Decode `count` elements as a flat read-only array; raises ValueError if they are malformed.

    The caller must check that `count` elements fit into memory.
    """
    if not packed.source:
        bits = _decode_columns(packed.columns, views, dtype, count)
    else:
        source = earlier.get(packed.source)
        if source is None or source.dtype != dtype or source.size != count:
            raise ValueError("its source is not an earlier array of the same type and size")
        if packed.shift not in _SHIFTS:
            raise ValueError(f"its shift is {packed.shift}")
        mask = _inflate(packed.is_copied, size=(count + 7) // 8)
        is_copied = np.unpackbits(mask, count=count, bitorder="little").view(bool)

        remaining_count = count - int(np.count_nonzero(is_copied))
        remaining = _decode_columns(packed.columns, views, dtype, remaining_count)
        bits = _bits_of(source)
        if remaining_count or packed.shift:  # otherwise the two arrays share their memory
            bits = np.roll(bits, -packed.shift)
            bits[~is_copied] = remaining

    bits.flags.writeable = False
    return bits.view(dtype)


def _find_repetition(
    array: NDArray[Any], earlier: Arrays
) -> tuple[str, int, NDArray[np.bool_]] | None:
    """Find the earlier array that predicts the most elements.

    Returns:
        Its name, the shift, and a mask of the predicted elements. None if no array predicts more
        elements than their predecessors do; zlib handles such runs on its own.
    """
    sources = [
        name
        for name, source in earlier.items()
        if name and source.dtype == array.dtype and source.size == array.size
    ]
    if not sources:
        return None

    bits = _bits_of(array)
    is_new = np.append(True, bits[1:] != bits[:-1])
    best = None
    most_matches = np.count_nonzero(is_new) // 2  # a source must predict most changes of the value
    for name in sources:
        source = _bits_of(earlier[name])
        for shift in _SHIFTS:
            is_copied = np.zeros(len(bits), bool)
            stop = len(bits) - shift
            np.equal(bits[:stop], source[shift:], out=is_copied[:stop])
            matches = np.count_nonzero(is_copied & is_new)
            if matches > most_matches:
                best = (name, shift, is_copied)
                most_matches = matches
    return best


def _choose_columns(array: NDArray[Any]) -> list[_Column]:
    """Treat the array as one column, unless separate tables for its columns are clearly smaller."""
    bits = _bits_of(array)
    if array.dtype.kind != "f":
        smallest = int(array.min())
        largest_code = int(array.max()) - smallest
        if largest_code <= _MAX_OFFSET_CODE:
            return [_Column(bits, _width_of(largest_code), offset=smallest)]

    whole = _tabulated(bits)
    column_count = prod(array.shape[1:])
    is_matrix = len(array) >= _MIN_COLUMN_LENGTH and 1 < column_count <= _MAX_COLUMNS
    if whole.width == 1 or not is_matrix:
        return [whole]

    columns = [_tabulated(column) for column in bits.reshape(-1, column_count).T]
    size = sum(column.estimated_size() for column in columns)
    return columns if size < _USEFUL_RATIO * whole.estimated_size() else [whole]


def _tabulated(bits: _Bits) -> _Column:
    """A column with a table, or with the bit patterns as codes if too many of them differ."""
    max_length = min(len(bits) // _MIN_USES_PER_ENTRY, _MAX_TABLE_LENGTH)
    table = bits[:0]
    for part in blocks(len(bits), _STEP):
        values = np.concatenate([table, bits[part]])
        values.sort()  # much faster than np.unique, which hashes integers
        table = values[np.append(True, values[1:] != values[:-1])]
        if len(table) > max_length:
            return _Column(bits, width=bits.itemsize)
    return _Column(bits, _width_of(len(table) - 1), table=table.astype(bits.dtype))


def _is_compressible(columns: Sequence[_Column]) -> bool:
    first = columns[0]
    if len(columns) > 1 or first.width < first.bits.itemsize:
        return True
    sample = first._replace(bits=_sample(first.bits))
    size = sum(len(_deflate(plane)) for plane in sample.planes())
    return size < _USEFUL_RATIO * sample.bits.nbytes


def _encode_column(column: _Column) -> list[Buffer]:
    table = b"" if column.table is None else column.table.tobytes()
    pieces: list[Buffer] = [pb.PackedColumn(table=table, offset=column.offset).SerializeToString()]
    for plane in column.planes():
        pieces += as_field(pb.PackedColumn.PLANES_FIELD_NUMBER, [_deflate(plane)])
    return pieces


def _decode_columns(
    columns: Sequence[pb.PackedColumn], views: Views, dtype: np.dtype[Any], count: int
) -> _Bits:
    """The bit patterns of `count` elements in row-major order, shape (count,)."""
    unsigned = _unsigned(dtype)
    if not count and not columns:
        return np.empty(0, unsigned)
    if not 1 <= len(columns) <= _MAX_COLUMNS or count % len(columns):
        raise ValueError(f"{count} elements cannot form {len(columns)} columns")

    length = count // len(columns)
    for column in columns:
        if not 1 <= len(column.planes) <= dtype.itemsize:
            raise ValueError(f"a column has {len(column.planes)} byte planes")
        if length > _MAX_DEFLATE_RATIO * len(views.of(column.planes[0])):
            raise ValueError(f"a byte plane is too short for {length} elements")

    matrix = np.empty((length, len(columns)), unsigned)
    for column, bits in zip(columns, matrix.T, strict=True):
        planes = [_inflate(views.of(plane), length) for plane in column.planes]
        table = np.frombuffer(column.table, unsigned)
        for part in blocks(length, _STEP):
            codes = planes[-1][part].astype(unsigned)
            for plane in reversed(planes[:-1]):
                codes <<= 8
                codes |= plane[part]
            if not len(table):
                bits[part] = codes + np.int64(column.offset).astype(unsigned)
            elif int(codes.max()) < len(table):
                bits[part] = table[codes]
            else:
                raise ValueError(f"a code exceeds its table of {len(table)} values")
    return matrix.reshape(-1)


def _deflate(data: NDArray[np.uint8]) -> bytes:
    """Compress bytes as a zlib stream, with the fastest method that works well on a sample."""
    sample = _sample(data)
    # Z_RLE looks only for runs. On images, that is twice as fast as a search for repeated
    # sequences, and the result is smaller. Text needs the search.
    with_runs = _zlib_stream(sample, zlib.Z_RLE)
    with_search = _zlib_stream(sample, zlib.Z_DEFAULT_STRATEGY)
    needs_search = len(with_search) < _USEFUL_PLANE_RATIO * len(with_runs)
    compressed = with_search if needs_search else with_runs

    if len(compressed) > _USEFUL_PLANE_RATIO * len(sample):
        return zlib.compress(data.data, level=0)
    if len(sample) == len(data):
        return compressed
    return _zlib_stream(data, zlib.Z_DEFAULT_STRATEGY if needs_search else zlib.Z_RLE)


def _zlib_stream(data: NDArray[np.uint8], strategy: int) -> bytes:
    compressor = zlib.compressobj(level=zlib.Z_BEST_SPEED, strategy=strategy)
    return compressor.compress(data.data) + compressor.flush()


def _inflate(stream: Buffer, size: int) -> NDArray[np.uint8]:
    """Decompress exactly `size` bytes. A longer stream raises ValueError before it is expanded."""
    decompressor = zlib.decompressobj()
    try:
        data = decompressor.decompress(stream, max_length=size + 1)  # 0 would mean no limit
    except zlib.error as error:
        raise ValueError(f"a zlib stream is corrupt: {error}") from error
    if len(data) != size or not decompressor.eof or decompressor.unused_data:
        raise ValueError(f"a zlib stream does not contain exactly {size} bytes")
    return np.frombuffer(data, np.uint8)


def _sample(values: NDArray[Any]) -> NDArray[Any]:
    if len(values) <= _SAMPLE_WINDOWS * _WINDOW_LENGTH:
        return values
    parts = np.array_split(values, _SAMPLE_WINDOWS)
    return np.concatenate([part[:_WINDOW_LENGTH] for part in parts])


def _width_of(largest_code: int) -> int:
    return max((largest_code.bit_length() + 7) // 8, 1)


def _bits_of(array: NDArray[Any]) -> _Bits:
    return array.reshape(-1).view(_unsigned(array.dtype))


def _unsigned(dtype: np.dtype[Any]) -> np.dtype[Any]:
    return np.dtype(f"<u{dtype.itemsize}")
