"""TCP byte counts that do not depend on the machine's load.

Linux retransmits even on loopback: if an acknowledgment is a few milliseconds late, a tail loss
probe repeats the last segment, which can have tens of kilobytes. comlad is right to count these
bytes, but a test cannot predict them.
"""

import pytest

from comlad.system.tcp import TcpCounter, TcpInfo


def pin_retransmissions(monkeypatch: pytest.MonkeyPatch, byte_count: int = 0) -> None:
    """Make every connection of this process report exactly this many retransmitted bytes."""
    read = TcpCounter.read

    def read_with_fixed_count(counter: TcpCounter) -> TcpInfo:
        info = read(counter)
        return info._replace(sent=info.sent_once + byte_count, retransmitted=byte_count)

    monkeypatch.setattr(TcpCounter, "read", read_with_fixed_count)
