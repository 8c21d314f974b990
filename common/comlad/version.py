"""comlad's version. Package metadata is not a substitute: in a clone, it can be absent or stale."""

__version__ = "0.7.0"
