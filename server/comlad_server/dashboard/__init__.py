"""The dashboard, which shows runs in a browser: live from a separate process, or as page.html."""

from comlad_server.dashboard._contents import write_page
from comlad_server.dashboard._process import Dashboard

__all__ = ["Dashboard", "write_page"]
