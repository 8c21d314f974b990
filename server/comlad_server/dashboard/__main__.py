"""The process that serves the page; `_process` starts it."""

import signal
import socket
import threading
import time
from pathlib import Path

from comlad_server.dashboard import write_page
from comlad_server.dashboard._access import Access, TlsKeys
from comlad_server.dashboard._http import PageServer, Site
from comlad_server.dashboard._process import RunLink
from comlad_server.side_process import run_beside

# How long the page of a short run stays for a browser that has just been opened, from its start.
_FIRST_LOOK_S = 10.0
# How long slow browsers may take to read the last view.
_LAST_LOOK_S = 5.0


def main(link: socket.socket, listener: str) -> None:
    """Serve the page until the run is over."""
    started_s = time.monotonic()
    run = RunLink(link)
    settings = run.settings
    directory = Path(settings.run) if settings.run else None

    def open_site() -> Site:
        from comlad_server.dashboard._document import live_document
        from comlad_server.dashboard._views import Views

        views = Views(Path(settings.root), directory, run.status, run.is_over)
        return Site(live_document(), views)

    server = PageServer(
        socket.socket(fileno=int(listener)),
        Access(settings.token, settings.cookie),
        TlsKeys(Path(settings.keys)) if settings.keys else None,
        open_site,
        run.is_healthy,
    )
    threading.Thread(target=server.serve_forever, args=(3600.0,), daemon=True).start()
    run.follow()
    try:
        if directory is not None:
            write_page(directory)
            signal.signal(signal.SIGTERM, signal.SIG_DFL)  # from `Dashboard.hurry`
            if not run.is_hurried:
                server.has_shown_end.wait(max(started_s + _FIRST_LOOK_S - time.monotonic(), 0.0))
    finally:
        server.wait_for_watchers(_LAST_LOOK_S)


if __name__ == "__main__":
    run_beside(main, niceness=5)  # the page must be usable while the run uses all cores
