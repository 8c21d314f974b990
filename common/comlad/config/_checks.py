"""Raise ConfigErrors that name the key, its value and the requirement."""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager

from comlad.errors import ConfigError

# The end of an error message.
NEEDS_PYTORCH = (
    "needs PyTorch, which is not installed: pip install 'comlad[torch]'; on a machine without a "
    "GPU, first pip install torch --index-url https://download.pytorch.org/whl/cpu"
)


def invalid(key: str, value: object, requirement: str) -> ConfigError:
    """The error for a key with an invalid value."""
    return ConfigError(f"{key} = {value!r}: {requirement}")


def require(condition: bool, key: str, value: object, requirement: str) -> None:
    """Raise `invalid(key, value, requirement)` unless the condition holds."""
    if not condition:
        raise invalid(key, value, requirement)


def unknown(what: str, name: str, known: Iterable[str]) -> ConfigError:
    """The error for an unknown name; suggests the most similar known one."""
    names = sorted(known)
    if not names:
        return ConfigError(f"unknown {what} {name!r}: there are none")
    from difflib import get_close_matches  # only an error needs its memory

    near = get_close_matches(name, names, n=1)
    hint = f"did you mean {near[0]!r}? " if near else ""
    return ConfigError(f"unknown {what} {name!r}: {hint}one of {', '.join(names)}")


def unreadable(file: object, error: Exception) -> ConfigError:
    """The error for a file or directory that cannot be read."""
    if isinstance(error, FileNotFoundError):
        return ConfigError(f"{file}: does not exist")
    reason = error.strerror if isinstance(error, OSError) else error
    return ConfigError(f"{file}: cannot be read ({reason})")


@contextmanager
def error_context(place: str) -> Iterator[None]:
    """Prefix the message of every ConfigError raised inside with a place, such as "[coding]"."""
    try:
        yield
    except ConfigError as error:
        raise ConfigError(f"{place} {error}") from error
