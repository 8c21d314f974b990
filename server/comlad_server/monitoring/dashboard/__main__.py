"""The entry point of the dashboard process."""

import signal
import socket
import time
from pathlib import Path

from comlad_server.monitoring.dashboard.access import Access, TlsKeys
from comlad_server.monitoring.dashboard.contents import render, write_dashboard
from comlad_server.monitoring.dashboard.http_server import DashboardServer
from comlad_server.monitoring.dashboard.process import RunLink
from comlad_server.monitoring.dashboard.views import RunViews
from comlad_server.monitoring.side_process import run_side_process

# The process lives at least this long, so that a browser that is still starting can show a short
# run.
_MIN_LIFETIME_S = 10.0
# Time that slow browsers get to read the final view.
_LAST_VIEW_S = 5.0


def main(link: socket.socket, listener: socket.socket) -> None:
    """Serve the dashboard until the run ends, and then write dashboard.html.

    Args:
        link: The socket that connects this process to the process of the run.
        listener: The listening socket.
    """
    earliest_exit = time.monotonic() + _MIN_LIFETIME_S
    run = RunLink(link)
    settings = run.settings
    directory = Path(settings["run"]) if settings["run"] else None
    server = DashboardServer(
        document=render(None),
        views=RunViews(
            Path(settings["root"]), run=directory, status=run.status, is_over=run.is_over
        ),
        access=Access(**settings["access"]),
        keys=TlsKeys(Path(settings["keys"])) if settings["keys"] else None,
        is_healthy=run.is_healthy,
    )

    with server.serving(listener):
        run.follow()
        try:
            if directory is not None and run.owns_directory:
                write_dashboard(directory)
                # From here on, the SIGTERM of `Dashboard.hurry` may end the wait for a browser.
                signal.signal(signal.SIGTERM, signal.SIG_DFL)
                if not run.exit_now:
                    server.has_shown_end.wait(max(earliest_exit - time.monotonic(), 0))
        finally:
            server.wait_for_streams(_LAST_VIEW_S)


if __name__ == "__main__":
    run_side_process(main, niceness=5)  # it must stay responsive while the run uses all cores
