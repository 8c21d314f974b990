"""Monitoring of a run: live status, health checks, metrics and device tables."""

from comlad_server.operations._services import Operations
from comlad_server.operations._tracker import StatusTracker

__all__ = ["Operations", "StatusTracker"]
