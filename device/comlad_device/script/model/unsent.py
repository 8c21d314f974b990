"""Compare the tensors that are never sent with those of the initial model.

These are a model's frozen parameters and non-persistent buffers, unless they are local.
`comlad.save_initial` summarizes them, and the server passes that text on in `Layout.unsent`.

A non-persistent buffer may be a cache that is built lazily, or that grows with the input. It is
therefore compared only if both models have it in the same shape.

Reading a sharded tensor is a collective, so all ranks must call these functions.
"""

import json
import zlib
from base64 import b64decode, b64encode
from typing import Any, NamedTuple

from comlad.arrays.tensors import Layout
from comlad.errors import ConfigError
from comlad_device.script.model.sharded import full_value
from comlad_device.script.model.sketches import ValueSummary
from comlad_device.script.model.tensors import ModelTensors, plain_parts

_MAX_JSON_BYTES = 2**26  # enough for 200,000 tensors; it stops a decompression bomb
_PARSING_ERRORS = (
    ArithmeticError,
    AttributeError,
    LookupError,
    RecursionError,
    TypeError,
    ValueError,
    zlib.error,
)


class _TensorSummary(NamedTuple):
    shape: tuple[int, ...]
    is_buffer: bool
    parts: list[ValueSummary]  # one for each of its `plain_parts`


def summarize_unsent(tensors: ModelTensors) -> str | None:
    """Summarize the tensors that are never sent; None for arrays, which do not show them."""
    if not (tensors.modules or tensors.unsent):
        return None

    parts_by_id: dict[int, list[Any]] = {}  # a tied tensor is read once
    table = {}
    for name, tensor in tensors.unsent.items():
        if id(tensor) not in parts_by_id:
            parts = plain_parts(full_value(tensor))
            parts_by_id[id(tensor)] = [ValueSummary.of(part).to_list() for part in parts]
        table[name] = [list(tensor.shape), name in tensors.non_persistent, parts_by_id[id(tensor)]]

    text = json.dumps(table, separators=(",", ":"))
    return b64encode(zlib.compress(text.encode())).decode()


def unsent_differences(tensors: ModelTensors, layout: Layout) -> dict[str, str]:
    """Describe each tensor that is never sent and differs from the initial model's.

    Returns:
        A predicate such as "has different values" for each name, in the order of the model's
        tensors. The result is empty if the initial file has no summary.

    Raises:
        ConfigError: The server's summary is malformed.
    """
    if layout.unsent is None:
        return {}
    summaries = _read_summaries(layout.unsent)

    # The server overwrites its own tensors, even if they are frozen here or have a second name.
    sent_names = tensors.by_name.keys() & {*layout.parameters, *layout.buffers}
    sent_ids = {id(tensors.by_name[name]) for name in sent_names}

    differences = {}
    for name, tensor in tensors.unsent.items():
        if id(tensor) in sent_ids:
            continue
        is_buffer = name in tensors.non_persistent
        if difference := _difference(tensor, summaries.get(name), is_buffer=is_buffer):
            differences[name] = difference

    for name, summary in summaries.items():
        if not summary.is_buffer and name not in tensors.names:
            differences[name] = "is missing here"
    return differences


def _difference(tensor: Any, summary: _TensorSummary | None, *, is_buffer: bool) -> str | None:
    if summary is None:
        return None if is_buffer else "is not in the initial model"
    shape = tuple(tensor.shape)
    if shape != summary.shape:
        is_cache = is_buffer and summary.is_buffer
        return None if is_cache else f"has shape {shape} instead of {summary.shape}"

    parts = list(plain_parts(full_value(tensor)))
    if not parts or not summary.parts:  # an offloaded weight has no values to compare
        return None
    if len(parts) != len(summary.parts):
        return "is quantized or stored differently"
    pairs = zip(summary.parts, parts, strict=True)
    if all(expected.matches(part, is_buffer=is_buffer) for expected, part in pairs):
        return None
    return "has different values"


def _read_summaries(text: str) -> dict[str, _TensorSummary]:
    try:
        data = zlib.decompressobj().decompress(b64decode(text), _MAX_JSON_BYTES)
        summaries = {}
        for name, (shape, is_buffer, parts) in json.loads(data).items():
            summaries[name] = _TensorSummary(
                shape=tuple(int(size) for size in shape),
                is_buffer=bool(is_buffer),
                parts=[ValueSummary.from_list(part) for part in parts],
            )
        return summaries
    except _PARSING_ERRORS as error:
        problem = "the initial model's summary of its frozen tensors is malformed"
        fix = "save the model again with comlad.save_initial"
        raise ConfigError(f"{problem}; {fix}", code="unreadable") from error
