"""Errors that name one of the settings of a network's objective."""

from collections.abc import Iterator
from contextlib import contextmanager

from comlad.errors import ConfigError, ErrorCode, brief


def setting_error(
    key: str, value: object, problem: str, code: ErrorCode = "invalid-value"
) -> ConfigError:
    """An error about one setting, such as: model 'net.py:build' has no trainable parameters."""
    return ConfigError(f"{key} {brief(value)} {problem}", key=key, code=code)


@contextmanager
def blaming(key: str, value: object, problem: str) -> Iterator[None]:
    """Report any exception in the block as a ConfigError about the setting `key`.

    The message has the form of `setting_error`, and ends with the first line of the exception.
    """
    try:
        yield
    except Exception as error:
        lines = str(error).strip().splitlines()
        reason = lines[0] if lines else type(error).__name__
        raise setting_error(key, value, f"{problem} ({reason})", "failed") from error
