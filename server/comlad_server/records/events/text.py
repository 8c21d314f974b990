"""Phrases and limits that the messages of several events share."""

from collections.abc import Sequence

from comlad.errors import inflected, join_names

# In characters. A warning is the server's own text and ends with the fix, so it may be much longer
# than text from a peer.
MAX_WARNING_LENGTH = 1000
# Behind such a NAT, a device looks slow or silent in every round, and waiting longer does not help.
NAT_ADVICE = "if a NAT drops idle connections, start comlad-server with a lower --keepalive"


def format_devices(devices: Sequence[int]) -> str:
    return f"{inflected('device', len(devices))} {join_names(devices)}"


def with_advice(text: str, advice: str) -> str:
    return f"{text}; {advice}" if advice else text
