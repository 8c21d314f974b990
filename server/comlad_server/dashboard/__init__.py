"""The dashboard, which shows runs in a browser: live from a separate process, or as dashboard.html."""

from comlad_server.dashboard._contents import write_dashboard
from comlad_server.dashboard._process import Dashboard

__all__ = ["Dashboard", "write_dashboard"]
