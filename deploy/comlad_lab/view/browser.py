"""`comlad page`, and the browser of `comlad run --open`."""

import os
import sys
import webbrowser
from contextlib import suppress
from pathlib import Path
from threading import Thread

from comlad.errors import ConfigError
from comlad_server.dashboard import Dashboard

__all__ = ["free_page", "open_browser", "show_runs"]


def show_runs(directory: Path, listen: str | None, in_browser: bool) -> None:
    """Serve a page with the runs below a directory until the process is interrupted.

    Args:
        directory: Of the runs; they may be in progress.
        listen: HOST:PORT (default: as `free_page`).
        in_browser: Whether to open it in a browser.

    Raises:
        ConfigError: There is no such directory, or the address cannot be listened on.
    """
    if not directory.is_dir():
        raise ConfigError(f"{directory}: must be the directory of a run, or of several")
    page = free_page() if listen is None else Dashboard(listen)
    with suppress(KeyboardInterrupt), page.served(None, directory):
        print(f"page: {page.url} until Ctrl-C", flush=True)
        if in_browser:
            open_browser(page.url)
        page.wait()


def free_page() -> Dashboard:
    """A page at port 8080 of this machine, or at a free one if that is in use."""
    try:
        return Dashboard("127.0.0.1:8080")
    except ConfigError:
        return Dashboard("127.0.0.1:0")


def open_browser(url: str) -> None:
    """Open a URL, unless the only browsers are those that would take over the terminal."""
    names = ("BROWSER", "DISPLAY", "WAYLAND_DISPLAY")
    if sys.platform == "darwin" or any(os.environ.get(name) for name in names):
        Thread(target=_open, args=(url,), daemon=True).start()


def _open(url: str) -> None:
    with suppress(webbrowser.Error, OSError):
        webbrowser.open(url)
