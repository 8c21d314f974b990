"""Monitoring of a run: log, live status, health checks, metrics and device tables."""

from comlad_server.operations._operations import Operations

__all__ = ["Operations"]
