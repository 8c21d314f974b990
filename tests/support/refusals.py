"""Stand-ins for system calls that a kernel, a sandbox or a file system refuses."""

import os
from collections.abc import Callable
from typing import NoReturn

__all__ = ["refusing"]


def refusing(number: int) -> Callable[..., NoReturn]:
    """A function that fails with this errno, whatever its arguments are."""

    def refuse(*_arguments: object, **_options: object) -> NoReturn:
        raise OSError(number, os.strerror(number))

    return refuse
