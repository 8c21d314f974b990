"""The dashboard, which shows runs in a browser, either live or as a saved dashboard.html.

Read `_process.py` first: it starts the separate process that serves the live dashboard.
`_contents.py` builds the data that both forms show.
"""

from comlad_server.dashboard._baselines import (
    BASELINES_FILE,
    Baseline,
    Baselines,
    compare_with_baselines,
    main_metric,
)
from comlad_server.dashboard._contents import RunContents, write_contents, write_dashboard
from comlad_server.dashboard._process import Dashboard

__all__ = [
    "BASELINES_FILE",
    "Baseline",
    "Baselines",
    "Dashboard",
    "RunContents",
    "compare_with_baselines",
    "main_metric",
    "write_contents",
    "write_dashboard",
]
