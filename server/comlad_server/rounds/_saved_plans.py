"""Convert a round's plan to named arrays and back, without naming any of its fields."""

import json
from collections.abc import Mapping
from dataclasses import fields
from typing import Any

import numpy as np
from numpy.typing import NDArray

from comlad.rounds import BROADCAST_ONLY, LastAccepted, RoundPlan

# The name of the array that contains the JSON text of all fields that are not arrays.
_OTHER_FIELDS = "fields.json"


def plan_to_arrays(plan: RoundPlan) -> dict[str, NDArray[Any]]:
    """Serialize a plan that has been broadcast; raises TypeError if a field cannot be saved."""
    arrays = {}
    others = {}
    for field in fields(plan):
        if BROADCAST_ONLY in field.metadata:
            continue
        value = getattr(plan, field.name)
        if isinstance(value, np.ndarray):
            arrays[field.name] = value
        else:
            others[field.name] = _to_json(value)

    arrays[_OTHER_FIELDS] = np.frombuffer(json.dumps(others).encode(), np.uint8)
    return arrays


def plan_from_arrays(arrays: Mapping[str, NDArray[Any]]) -> RoundPlan:
    """Restore the result of `plan_to_arrays`."""
    values: dict[str, Any] = dict(arrays)
    others = json.loads(values.pop(_OTHER_FIELDS).tobytes())
    for name, value in others.items():
        values[name] = _from_json(value)
    return RoundPlan(**values)


def _to_json(value: object) -> Any:
    """Convert a value to JSON. A type that JSON lacks becomes an object with a single key."""
    match value:
        case None | int() | float() | str():
            return value
        case bytes():
            return {"bytes": value.hex()}
        case LastAccepted():
            return {"last_accepted": list(value)}
        case tuple():
            return [_to_json(item) for item in value]
    raise TypeError(f"cannot save a plan that contains a {type(value).__name__}")


def _from_json(value: Any) -> object:
    match value:
        case {"bytes": digits}:
            return bytes.fromhex(digits)
        case {"last_accepted": numbers}:
            return LastAccepted(*numbers)
        case list():
            return tuple(_from_json(item) for item in value)
    return value
