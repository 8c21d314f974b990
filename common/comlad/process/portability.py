"""Operations that differ on systems without the POSIX interfaces, such as Windows."""

import io
import os
import sys
from pathlib import Path

from comlad.errors import ConfigError


def require_posix(feature: str, fix: str) -> None:
    """Raise ConfigError unless the system can signal child processes and pass sockets to them.

    The message names the `feature` that needs these abilities, and ends with the advice `fix`.
    """
    if not hasattr(os, "killpg"):
        message = f"{feature} requires Linux, macOS or WSL; {fix}"
        raise ConfigError(message, code="unavailable")


def sync_directory(directory: Path) -> None:
    """Flush the entries of a directory to disk, if the system can open directories."""
    if hasattr(os, "O_DIRECTORY"):
        descriptor = os.open(directory, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)


def escape_unencodable_output() -> None:
    """Escape characters such as ε if stdout cannot encode them, as in a pipe on Windows."""
    if isinstance(sys.stdout, io.TextIOWrapper) and sys.stdout.errors == "strict":
        sys.stdout.reconfigure(errors="backslashreplace")
