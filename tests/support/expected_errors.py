"""Assert on the code and the key of an error, so that its wording can change."""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from comlad.errors import ComladError, ConfigError, ErrorCode


@contextmanager
def raises(
    code: ErrorCode, key: str | None = None, error: type[ComladError] = ConfigError
) -> Iterator[pytest.ExceptionInfo[ComladError]]:
    """Expect an error with this code and, unless `key` is None, with this key."""
    with pytest.raises(error) as caught:
        yield caught
    found = caught.value
    assert (found.code, found.key) == (code, found.key if key is None else key), str(found)
