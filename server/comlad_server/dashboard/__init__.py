"""The page that shows runs in a browser, and the process that serves it.

That process imports `_views` and `_document`, which need most of its memory, when somebody looks.
"""

from pathlib import Path

from comlad_server.dashboard._process import Dashboard

__all__ = ["Dashboard", "write_page"]


def write_page(directory: Path, *others: Path, out: Path | None = None) -> Path:
    """Write page.html, which shows a run without a server; returns its path.

    Args:
        directory: The run's.
        others: Directories of runs to compare it with.
        out: Where page.html goes; None: the run's directory.

    Raises:
        ConfigError: A directory has no results of a run, or the file cannot be written.
    """
    from comlad_server.dashboard._document import write_page

    return write_page(out or directory, [directory, *others])
