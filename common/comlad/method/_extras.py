"""The extra fields of a round's plan: named JSON values for the devices' local update.

The wire format, snapshots, audit evidence, the rollback history and the round records all copy an
`Extras` as a whole, without knowing its fields. So a new field needs changes in only two places:

- The server sets it in `Job.plan_extras`.
- A local update declares it in `LocalUpdate.extra_fields`, and reads it from `TaskBatch.extras`.

The local update must also work without the field, because any round may omit it.
"""

import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from comlad.errors import MessageError

# The extras are in every `Round` message and every line of rounds.jsonl, so they must stay small.
MAX_EXTRAS_BYTES = 2**14
# The limit on nested objects and arrays. It keeps recursive code safe from a hostile server.
_MAX_DEPTH = 16

# Maps the name of a field to a function that returns True if a JSON value is valid for it.
ExtraFields = Mapping[str, Callable[[Any], bool]]


@dataclass(frozen=True, slots=True)
class Extras:
    """The extra fields of one plan, in the form in which they are sent.

    The fields are always read from the serialized form. A simulated device therefore sees the same
    values as a remote one, and no device can modify the values for another.

    Args:
        data: A JSON object in UTF-8; empty if there are no fields.
    """

    data: bytes = b""

    @classmethod
    def from_values(cls, values: Mapping[str, Any]) -> "Extras":
        """Serialize named JSON values. The bytes do not depend on the order of the keys."""
        if not values:
            return cls()
        normalized = json.loads(json.dumps(dict(values)))  # turns keys into strings before sorting
        text = json.dumps(normalized, sort_keys=True, separators=(",", ":"))
        return cls(text.encode())

    def to_json(self) -> dict[str, Any]:
        """A new copy of the values, by name."""
        return json.loads(self.data.decode()) if self.data else {}

    def get(self, name: str, default: Any = None) -> Any:
        """A new copy of a field's value, or `default` if the plan does not have the field."""
        return self.to_json().get(name, default)

    def check(self, fields: ExtraFields) -> None:
        """Validate untrusted extras against the fields that a local update declares.

        An undeclared field is an error: a device that ignored it would compute a different update.

        Raises:
            MessageError: The data is too large or malformed, or a field is unknown or invalid.
        """
        if not self.data:
            return
        size = len(self.data)
        if size > MAX_EXTRAS_BYTES:
            raise _extras_error(f"must have at most {MAX_EXTRAS_BYTES:,} bytes, but has {size:,}")

        try:
            values = self.to_json()
            json.dumps(values, allow_nan=False)  # the parser accepts NaN, and reads 1e999 as inf
        except (ValueError, RecursionError) as error:
            raise _extras_error("must be JSON in UTF-8, with finite numbers") from error
        if not isinstance(values, dict) or not _is_shallow(values, _MAX_DEPTH):
            raise _extras_error(f"must be a JSON object with at most {_MAX_DEPTH} levels")

        for name, value in values.items():
            if name not in fields:
                fix = "use the same version of comlad as the server"
                raise _extras_error(f"has the unknown field {name[:40]!r}; {fix}")
            is_valid = fields[name]
            if not is_valid(value):
                raise _extras_error(f"has an invalid value for {name!r}")


NO_EXTRAS = Extras()


def _is_shallow(value: Any, levels: int) -> bool:
    """Return True if a JSON value has at most this many levels of objects and arrays."""
    if not isinstance(value, dict | list):
        return True
    children = value.values() if isinstance(value, dict) else value
    return levels > 0 and all(_is_shallow(child, levels - 1) for child in children)


def _extras_error(problem: str) -> MessageError:
    return MessageError(f"Round.extras {problem}", key="Round.extras")
