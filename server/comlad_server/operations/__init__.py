"""Show a run to its operators: log, live status, health, metrics and tables of the devices."""

from comlad_server.operations._operations import Operations

__all__ = ["Operations"]
