"""The server's request for the private state of a device."""

from typing import NamedTuple


class StateRequest(NamedTuple):
    """A request for the private state of a device, identified by its digest."""

    device: int
    digest: bytes
