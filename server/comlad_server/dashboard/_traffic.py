"""The data of the panel that compares a run's traffic with uncompressed float32.

The comparison is the "two-way saving" in the tables of studies: the payload of both directions,
against one float32 model and one float32 update for each participant of each round.
"""

from collections.abc import Mapping
from typing import Any

from comlad.wire import total_setup_bytes
from comlad_server.records import (
    RoundRecord,
    RunReader,
    finite,
    float32_round_bytes,
    two_way_saving,
)


class TrafficComparison:
    """Counts the participants of a run's rounds, whose number may change when it is resumed."""

    def __init__(self) -> None:
        self._participants = 0  # summed over the rounds
        self._has_shared_downloads = False

    def add(self, record: RoundRecord, device_count: int) -> None:
        """Add the next round of a run that has ended up with `device_count` device ids."""
        participation = record.participation
        if participation.participants is not None:
            self._participants += len(participation.participants)
        elif participation.membership is not None:
            self._participants += participation.membership.count
        else:
            self._participants += device_count
        if any(stream["down"].get("payload") for stream in record.stream_bytes):
            self._has_shared_downloads = True

    def view(
        self, parameters: int | None, run: RunReader, status: Mapping[str, Any]
    ) -> dict[str, Any] | None:
        """Return the JSON data of the panel, in bytes of all devices; None if it is unknown.

        "up", "down" and "float32" are payloads. "overhead" is the rest of the rounds' traffic, up
        to the protocol layer "layer"; it includes late replies. "setup" and "saving_with_setup" are
        None if the TCP bytes outside of rounds are unknown. "replied" is the share of the
        participants whose reply was accepted. "has_tunnel" is true if the TCP bytes of a finished
        run omit the overhead of an SSH tunnel.
        """
        totals = run.totals
        if parameters is None or not self._participants:
            return None

        up = totals.bytes["up"]
        down = totals.bytes["down"]
        payload = up["payload"] + down["payload"]
        layer = "tcp" if "tcp" in up else "message"
        float32 = self._participants * float32_round_bytes(parameters)

        setup = (
            status["setup_bytes"] if run.summary is None else total_setup_bytes(run.summary.setup)
        )
        saving_with_setup = None
        if setup is not None:
            saving_with_setup = finite(two_way_saving(float32, payload, setup))
        return {
            "parameters": parameters,
            "up": up["payload"],
            "down": down["payload"],
            "float32": float32,
            "overhead": up[layer] + down[layer] - payload,
            "layer": layer,
            "has_tunnel": run.summary is not None and bool(run.summary.tunneled_hosts),
            "setup": setup,
            "saving": finite(two_way_saving(float32, payload)),
            "saving_with_setup": saving_with_setup,
            "replied": totals.updates / self._participants,
            "has_shared_downloads": self._has_shared_downloads,
        }
