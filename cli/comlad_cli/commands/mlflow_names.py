"""Names that MLflow accepts. It drops a whole batch of metrics if it refuses a single name."""

import re
from collections.abc import Callable, Mapping
from itertools import count

# MLflow allows 250 characters, and its file store uses a name as a path. This leaves room for a
# number at the end.
_MAX_NAME_BYTES = 240
_FORBIDDEN = re.compile(r"[^\w.\- /]")  # includes the colon, which MLflow refuses on Windows
# Two leading periods, or the periods and spaces at the end of a path segment, which Windows drops.
_AMBIGUOUS = re.compile(r"^\.\.|[. ]+(?=/|$)")


class MlflowNames:
    """Gives each name of one run a distinct name that MLflow accepts, the same in every batch.

    Args:
        on_rename: Called once for each name that changes, with the old and the new name.
    """

    def __init__(self, on_rename: Callable[[str, str], object]) -> None:
        self._on_rename = on_rename
        self._new_names: dict[str, str] = {}
        # Some of MLflow's stores ignore case, and a file cannot have the name of a directory.
        self._files: set[str] = set()
        self._directories: set[str] = set()

    def renamed[T](self, values: Mapping[str, T]) -> dict[str, T]:
        """Return the values under their new names."""
        unknown = [name for name in values if name not in self._new_names]
        # A name that is already valid has the first claim to itself.
        for name in sorted(unknown, key=lambda name: _valid_name(name) != name):
            self._add(name)
        return {self._new_names[name]: value for name, value in values.items()}

    def _add(self, name: str) -> None:
        new_name = _valid_name(name)
        if not self._is_free(new_name):
            stem = new_name.replace("/", "_")
            numbered = (f"{stem}_{number}" for number in count(2))
            new_name = next(candidate for candidate in numbered if self._is_free(candidate))

        self._new_names[name] = new_name
        self._files.add(new_name.casefold())
        self._directories.update(_parents(new_name.casefold()))
        if new_name != name:
            self._on_rename(name, new_name)

    def _is_free(self, name: str) -> bool:
        path = name.casefold()
        is_taken = path in self._files or path in self._directories
        return not is_taken and self._files.isdisjoint(_parents(path))


def _valid_name(name: str) -> str:
    """Replace what MLflow refuses, so that "acc@5" becomes "acc_at_5"."""
    replaced = _FORBIDDEN.sub("_", name.replace("@", "_at_"))
    segments = [segment or "_" for segment in replaced.split("/")]
    shortened = "/".join(segments).encode()[:_MAX_NAME_BYTES].decode(errors="ignore")
    return _AMBIGUOUS.sub("_", shortened.removesuffix("/"))


def _parents(path: str) -> list[str]:
    segments = path.split("/")
    return ["/".join(segments[:length]) for length in range(1, len(segments))]
