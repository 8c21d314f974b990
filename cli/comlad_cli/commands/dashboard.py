"""`comlad dashboard`: serve the dashboard, and open it in a browser."""

import webbrowser
from contextlib import suppress
from pathlib import Path
from threading import Thread

from comlad.config.saved import refuse_outdated_run
from comlad.errors import ConfigError
from comlad.system.portability import has_graphical_browser
from comlad_server.monitoring.dashboard.process import Dashboard


def show_runs(directory: Path, listen: str | None, in_browser: bool) -> None:
    """Serve the dashboard for all runs under a directory until Ctrl-C; `listen` is HOST:PORT."""
    if not directory.is_dir():
        raise ConfigError(f"{directory} is not a directory", code="unreadable")
    refuse_outdated_run(directory)

    dashboard = local_dashboard() if listen is None else Dashboard(listen, option="--listen")
    with suppress(KeyboardInterrupt), dashboard.served(None, directory):
        print(f"dashboard: {dashboard.url} (press Ctrl-C to stop)", flush=True)
        if in_browser:
            open_browser(dashboard.url)
        dashboard.wait()


def local_dashboard() -> Dashboard:
    """Create a dashboard on port 8080 of localhost, or on a free port if that one is in use."""
    try:
        return Dashboard("127.0.0.1:8080")
    except ConfigError:
        return Dashboard("127.0.0.1:0")


def open_browser(url: str) -> None:
    """Open a URL in a graphical browser, if any. A text browser would take over the terminal."""
    if has_graphical_browser():
        Thread(target=_open, args=(url,), daemon=True).start()


def _open(url: str) -> None:
    with suppress(webbrowser.Error, OSError):
        webbrowser.open(url)
