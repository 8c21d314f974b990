"""Convert typed records to and from JSON, and check their types on the way in."""

import json
from collections.abc import Mapping
from typing import Any

import msgspec
import numpy as np

from comlad_server.ledger.ledger import Ledger


def to_json_values(record: object) -> Any:
    """Convert a record to the dicts, lists and numbers that `json.dumps` accepts.

    The standard library then writes the text. Unlike msgspec, it keeps infinite numbers, and it
    escapes every character of an untrusted string that is not ASCII.
    """
    return msgspec.to_builtins(record, str_keys=True, enc_hook=_plain_value)


def from_json_values[T](values: object, record_type: type[T]) -> T:
    """The inverse of `to_json_values`; unknown keys are ignored.

    Raises:
        ValueError: A required key is missing, or a value has the wrong type.
    """
    return msgspec.convert(values, record_type, str_keys=True, dec_hook=_typed_value)


def parse_json[T](text: str | bytes, record_type: type[T]) -> T:
    """Read a record from JSON text.

    Raises:
        ValueError: The text is not JSON, a required key is missing, or a value has the wrong type.
    """
    try:
        return msgspec.json.decode(text, type=record_type, dec_hook=_typed_value)
    except msgspec.ValidationError:
        raise
    except msgspec.DecodeError:
        # The standard library can also read its own `Infinity`, and unpaired surrogates.
        return from_json_values(json.loads(text), record_type)


def _plain_value(value: object) -> object:
    if isinstance(value, np.generic):
        return value.item()
    if isinstance(value, Ledger):
        return value.to_json()
    if isinstance(value, Mapping):
        return dict(value)
    raise TypeError(f"a {type(value).__name__} cannot be written as JSON")


def _typed_value(value_type: type, value: object) -> object:
    return Ledger.from_json(value) if value_type is Ledger else value
