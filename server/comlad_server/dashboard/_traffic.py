"""The data of the panel that compares a run's traffic with uncompressed float32.

The comparison is the "two-way saving" in the tables of studies: the payload of both directions,
against one float32 model and one float32 update for each accepted update of an honest device.
"""

from collections.abc import Mapping
from typing import Any

from comlad.wire import total_setup_bytes
from comlad_server.records import (
    HonestTraffic,
    RoundRecord,
    RunReader,
    finite,
    float32_round_bytes,
    two_way_saving,
)


class TrafficComparison:
    """Follows the traffic of a run from its first round on.

    Attributes:
        honest: The traffic of the updates that the comparison covers.
    """

    def __init__(self, honest: HonestTraffic) -> None:
        self.honest = honest
        self._has_shared_downloads = False

    def add(self, record: RoundRecord) -> None:
        """Add the next round."""
        self.honest.add(record)
        if any(stream["down"].get("payload") for stream in record.stream_bytes):
            self._has_shared_downloads = True

    def view(
        self, parameters: int | None, run: RunReader, status: Mapping[str, Any]
    ) -> dict[str, Any] | None:
        """Return the JSON data of the panel, in bytes of all devices; None if it is unknown.

        "up", "down" and "float32" are payloads. Each is the size of an honest update, times the
        number of accepted updates. "overhead" is the rest of their traffic, up to the protocol
        layer "layer". "setup" and "saving_with_setup" are None if the TCP bytes outside of rounds
        are unknown. "has_tunnel" is true if the TCP bytes of a finished run omit the overhead of an
        SSH tunnel.
        """
        totals = run.totals
        honest = self.honest
        if parameters is None or not honest.updates:
            return None

        updates = totals.accepted
        up = updates * honest.payload("up")
        down = updates * honest.payload("down")
        float32 = updates * float32_round_bytes(parameters)
        layer = "tcp" if "tcp" in totals.bytes["up"] else "message"
        with_overhead = sum(
            updates * honest.share(direction) * layers[layer]
            for direction, layers in totals.bytes.items()
        )

        setup = (
            status["setup_bytes"] if run.summary is None else total_setup_bytes(run.summary.setup)
        )
        saving_with_setup = None
        if setup is not None:
            saving_with_setup = finite(two_way_saving(float32, up + down, setup))
        return {
            "parameters": parameters,
            "up": round(up),
            "down": round(down),
            "float32": float32,
            "overhead": finite(round(with_overhead - up - down, 0)),
            "layer": layer,
            "has_tunnel": run.summary is not None and bool(run.summary.tunneled_hosts),
            "setup": setup,
            "saving": finite(two_way_saving(float32, up + down)),
            "saving_with_setup": saving_with_setup,
            "has_shared_downloads": self._has_shared_downloads,
        }
