"""Build ConfigErrors that state the problem and the fix, and carry a key and a code."""

import re
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from importlib.util import find_spec
from numbers import Real
from pathlib import Path
from typing import Any

from comlad.errors import ConfigError, ErrorCode, brief

# The description of a valid sample count, for error messages.
SAMPLE_COUNT_REQUIREMENT = "an integer from 1 to 2^53"


def invalid_value_error(
    key: str, value: object, requirement: str, hint: str = "", *, code: ErrorCode = "invalid-value"
) -> ConfigError:
    """Build the error "[coding] load must be at least 1, but is 0; HINT".

    Args:
        key: The setting as users write it: "load", "[coding] load" or "--listen".
        value: The rejected value.
        requirement: The condition on the value, starting with "must".
        hint: The reason or the fix, unless it is obvious.
        code: The code of the error.
    """
    message = f"{key} {requirement}, but is {_format_value(value)}"
    if hint:
        message += f"; {hint}"
    return ConfigError(message, key=_dotted_key(key), code=code)


def require(
    condition: bool,
    key: str,
    value: object,
    requirement: str,
    hint: str = "",
    *,
    code: ErrorCode = "invalid-value",
) -> None:
    """Raise the `invalid_value_error` with these arguments unless the condition holds."""
    if not condition:
        raise invalid_value_error(key, value, requirement, hint, code=code)


def require_packages(purpose: str, *modules: str, key: str = "") -> None:
    """Raise ConfigError unless some optional modules are installed. They are not imported.

    Args:
        purpose: The feature that needs the modules, such as "loading results". It is the subject of
            the error message.
        modules: The import names of the modules.
        key: The setting or option to which the error is attributed.
    """
    package_names = {"sklearn": "scikit-learn"}
    missing = []
    for module in modules:
        spec = find_spec(module)
        # A plain directory with a module's name, such as ./wandb, has a spec without an origin.
        if spec is None or not spec.origin:
            missing.append(package_names.get(module, module))

    if missing:
        message = f"{purpose} requires {', '.join(missing)}; {install_advice(*missing)}"
        raise ConfigError(message, key=key, code="not-installed")


def install_advice(*packages: str) -> str:
    """The remedy for missing packages, given the names that pip knows, such as "scikit-learn"."""
    return (
        f"run pip install {' '.join(packages)} in comlad's environment "
        "(for uv, pipx and Docker, see docs/guides/troubleshooting.md)"
    )


def unreadable_file_error(file: object, error: Exception) -> ConfigError:
    """Build the ConfigError for a file that could not be read because of `error`."""
    if isinstance(error, FileNotFoundError):
        return ConfigError(f"{file} does not exist", code="unreadable")
    reason = error.strerror if isinstance(error, OSError) else error
    return ConfigError(f"{file} cannot be read ({reason})", code="unreadable")


def read_file(path: Path) -> bytes:
    """Read a whole file; raises ConfigError if it cannot be read."""
    try:
        return path.read_bytes()
    except (OSError, ValueError) as error:  # ValueError: a null character in the path
        raise unreadable_file_error(path, error) from error


@contextmanager
def error_context(place: str) -> Iterator[None]:
    """Prefix the message of every ConfigError raised inside with a place, such as "[coding]".

    If the place names a table, a key or an option, it is also prepended to the error's key. For
    example, the key "load" becomes "coding.load" in the place "[coding]".
    """
    try:
        yield
    except ConfigError as error:
        raise combined_error([_placed(place, part) for part in parts_of(error)]) from error


class ErrorCollector(AbstractContextManager["ErrorCollector", bool]):
    """Collects the errors of independent checks, so that the user can fix them all at once.

    Examples:
        errors = ErrorCollector()
        for table in tables:
            with errors:
                check(table)
        errors.raise_if_any()
    """

    def __init__(self) -> None:
        self.errors: list[ConfigError] = []

    def add(self, error: ConfigError) -> None:
        self.errors += parts_of(error)

    def raise_if_any(self) -> None:
        if self.errors:
            raise combined_error(self.errors)

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> bool:
        if not isinstance(error, ConfigError):
            return False
        self.add(error)
        return True


def combined_error(errors: Sequence[ConfigError]) -> ConfigError:
    """One error that lists all distinct errors. A single error is returned as it is."""
    distinct = tuple({str(error): error for error in errors}.values())
    first = distinct[0]
    if len(distinct) == 1:
        return first

    lines = [f"{len(distinct)} problems:"]
    for error in distinct:
        lines.append(f"  - {error}".replace("\n", "\n    "))
    combined = ConfigError("\n".join(lines), key=first.key, code=first.code)
    combined.parts = distinct
    return combined


def parts_of(error: ConfigError) -> Sequence[ConfigError]:
    """The errors that `combined_error` has combined, or else the error itself."""
    return error.parts or (error,)


def is_sample_count(value: Any) -> bool:
    """Return True if the value is a whole number from 1 to 2^53, of any numeric type.

    Above 2^53, a float64 weight cannot represent every integer.
    """
    is_number = isinstance(value, Real) and not isinstance(value, bool)
    return bool(is_number and 1 <= value <= 2**53 and value % 1 == 0)


def _placed(place: str, error: ConfigError) -> ConfigError:
    key = _nested_key(_dotted_key(place), error.key)

    # Most messages continue the place, as in "[coding] load must be …". An error about a name
    # starts a new sentence and needs a colon, as in "before: unknown preaggregator".
    starts_sentence = error.code in ("unknown-name", "renamed", "removed")
    needs_colon = starts_sentence and not place.endswith(("]", ")", ":"))
    prefix = f"{place}:" if needs_colon else place
    return ConfigError(f"{prefix} {error}", key=key, code=error.code)


def _nested_key(outer: str, key: str) -> str:
    """Prefix a key with `outer`, unless the key is an option or already has that prefix."""
    has_prefix = key.partition(".")[0] == outer
    if not outer or has_prefix or key.startswith("--"):
        return key
    return f"{outer}.{key}" if key else outer


def _dotted_key(place: str) -> str:
    """Convert a place such as "[coding] load" to the key "coding.load".

    The result is empty if the place names neither a table, a key nor an option.
    """
    table = r"\[+([\w.]+)\]+ ?"  # "[coding] " or "[[compressor]]"
    key = r"([\w.-]*)"
    value = r" = .*:"  # as in "kind = 'krum':"
    match = re.fullmatch(f"(?:{table})?{key}(?:{value})?", place)
    if not match:
        return ""
    return ".".join(part for part in match.groups() if part)


def _format_value(value: object) -> str:
    """Format a value with TOML's spelling of booleans and lists."""
    if isinstance(value, bool):
        return str(value).lower()
    return brief(list(value) if isinstance(value, tuple) else value)
