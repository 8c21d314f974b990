"""Build ConfigErrors that state the problem and the fix, and carry a key and a code."""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.util import find_spec
from pathlib import Path

from comlad.errors import ConfigError, ErrorCode

# The end of an error message.
NEEDS_PYTORCH = (
    "requires PyTorch; run pip install torch, or for the smaller CPU build "
    "pip install torch --index-url https://download.pytorch.org/whl/cpu"
)


def invalid(
    key: str, value: object, requirement: str, hint: str = "", *, code: ErrorCode = "invalid-value"
) -> ConfigError:
    """The error for an invalid value: "[coding] load must be at least 1, but is 0; HINT".

    `key` is the setting as users write it: "load", "[coding] load" or "--listen". `requirement`
    starts with "must". `hint` gives the reason or the fix, unless it is obvious.
    """
    message = f"{key} {requirement}, but is {_as_written(value)}"
    return ConfigError(f"{message}; {hint}" if hint else message, key=_dotted(key), code=code)


def require(
    condition: bool,
    key: str,
    value: object,
    requirement: str,
    hint: str = "",
    *,
    code: ErrorCode = "invalid-value",
) -> None:
    """Raise the error of `invalid` unless the condition holds."""
    if not condition:
        raise invalid(key, value, requirement, hint, code=code)


def require_packages(purpose: str, *modules: str, key: str = "") -> None:
    """Raise ConfigError unless the optional modules that `purpose` needs are installed."""
    packages = {"sklearn": "scikit-learn"}
    # A plain directory with a module's name, such as ./wandb, has a spec without an origin.
    absent = (name for name in modules if not getattr(find_spec(name), "origin", None))
    if missing := [packages.get(name, name) for name in absent]:
        message = f"{purpose} requires {', '.join(missing)}; run pip install {' '.join(missing)}"
        raise ConfigError(message, key=key, code="not-installed")


def unreadable(file: object, error: Exception) -> ConfigError:
    if isinstance(error, FileNotFoundError):
        return ConfigError(f"{file} does not exist", code="unreadable")
    reason = error.strerror if isinstance(error, OSError) else error
    return ConfigError(f"{file} cannot be read ({reason})", code="unreadable")


def read_file(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except (OSError, ValueError) as error:  # ValueError: a null character in the path
        raise unreadable(path, error) from error


@contextmanager
def error_context(place: str) -> Iterator[None]:
    """Prefix the message of every ConfigError raised inside with a place, such as "[coding]".

    A place that names a table, a key or an option also becomes a prefix of the error's key.
    """
    try:
        yield
    except ConfigError as error:
        outer = _dotted(place)
        key = error.key
        if outer and not key.startswith("--") and key.partition(".")[0] != outer:
            key = f"{outer}.{key}" if key else outer
        # These messages do not continue the sentence, as in "before: unknown preaggregator".
        colon = ":" * (error.code in ("unknown-name", "renamed") and place[-1] not in "]):")
        raise ConfigError(f"{place}{colon} {error}", key=key, code=error.code) from error


def _dotted(place: str) -> str:
    """The key "coding.load" for "[coding] load"; empty if the place is not a key or an option."""
    found = re.fullmatch(r"(?:\[+([\w.]+)\]+ ?)?([\w.-]*)(?: = .*:)?", place)
    return ".".join(filter(None, found.groups())) if found else ""


def _as_written(value: object) -> str:
    if isinstance(value, bool):
        return str(value).lower()
    return repr(list(value) if isinstance(value, tuple) else value)
