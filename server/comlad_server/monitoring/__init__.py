"""Monitoring of a run: live status, health checks, metrics and device tables.

Read `_services.py` first. Its services all report the status that `_tracker.py` builds from events.
"""

from comlad_server.monitoring._services import Operations
from comlad_server.monitoring._tracker import StatusTracker

__all__ = ["Operations", "StatusTracker"]
