"""The bytes of one update, and their comparison with uncompressed float32.

Studies, reports and the dashboard all take "bytes per round and device" from `HonestTraffic`.
"""

import math
from collections.abc import Set

from comlad.rounds import Devices, byzantine_devices
from comlad_server.records._round_record import RoundRecord

_FLOAT32_BYTES = 4
_DIRECTIONS = ("up", "down")


class HonestTraffic:
    """The bytes that honest devices have exchanged in the rounds that accepted their update.

    Absent, late, banned and rejected devices would make a method look cheaper, and so could a
    simulated attacker, which chooses the size of its messages. None of them is counted.

    Attributes:
        updates: The number of accepted updates of honest devices.
    """

    def __init__(self, devices: Devices, seed: int) -> None:
        self.updates = 0
        self._devices = devices
        self._seed = seed
        self._attackers = byzantine_devices(devices, seed)
        self._payload = dict.fromkeys(_DIRECTIONS, 0.0)
        self._message = dict.fromkeys(_DIRECTIONS, 0.0)
        self._all_messages = dict.fromkeys(_DIRECTIONS, 0)  # of all devices

        # These sums also cover the honest devices whose update was not accepted.
        self._honest_messages = dict.fromkeys(_DIRECTIONS, 0.0)
        self._honest_participants = 0
        self._participants = 0

    def add(self, record: RoundRecord) -> None:
        """Add the next round. The record must have its `device_bytes`."""
        if self._devices.redraw:
            self._attackers = byzantine_devices(self._devices, self._seed, record.round)
        participation = record.participation
        accepted = participation.accepted(self._devices.count)
        participants = accepted.union(participation.missing, participation.rejected)
        counted = accepted - self._attackers

        self.updates += len(counted)
        self._participants += len(participants)
        self._honest_participants += len(participants - self._attackers)
        for direction in _DIRECTIONS:
            all_messages = record.bytes[direction]["message"]
            from_attackers = _bytes_of(self._attackers, record, direction, "message")
            self._payload[direction] += _bytes_of(counted, record, direction, "payload")
            self._message[direction] += _bytes_of(counted, record, direction, "message")
            self._all_messages[direction] += all_messages
            self._honest_messages[direction] += all_messages - from_attackers

    def payload(self, direction: str) -> float:
        """The mean payload bytes of an update, "up" or "down"; NaN if there was no update."""
        return self._payload[direction] / self.updates if self.updates else math.nan

    def share(self, direction: str) -> float:
        """The mean update's fraction of all message bytes; NaN if there was no update.

        Multiply a total of the run by it to get the bytes of one update. Devices may share a
        connection, so the overhead of TCP is divided in proportion to the message bytes.
        """
        if not (self.updates and self._all_messages[direction]):
            return math.nan
        return self._message[direction] / (self.updates * self._all_messages[direction])

    def as_if_honest(self, direction: str, total: int) -> int:
        """Scale a total of the run, as if the attackers had the traffic of the honest devices."""
        if not (self._honest_participants and self._all_messages[direction]):
            return total
        per_participant = self._honest_messages[direction] / self._honest_participants
        factor = per_participant * self._participants / self._all_messages[direction]
        return round(factor * total)


def _bytes_of(devices: Set[int], record: RoundRecord, direction: str, layer: str) -> float:
    """The bytes of some devices in a round, with equal parts of the bytes that a stream shares."""
    own = record.device_bytes[direction][layer]
    count: float = sum(size for device, size in enumerate(own) if device in devices)
    for stream in record.stream_bytes:
        shared = stream["up"] if direction == "up" else stream["down"]
        members = stream["devices"]
        count += shared.get(layer, 0) * len(devices & set(members)) / len(members)
    return count


def float32_round_bytes(parameters: float) -> float:
    """The payload of one device in an uncompressed round: the model down, and an update up."""
    return 2 * _FLOAT32_BYTES * parameters


def two_way_saving(float32_bytes: float, payload_bytes: float, setup_bytes: float = 0.0) -> float:
    """Return how many times more bytes float32 takes than a run's payload; NaN without a payload.

    Args:
        float32_bytes: The uncompressed payload of both directions.
        payload_bytes: The real payload of both directions, for the same devices and rounds.
        setup_bytes: The traffic outside of rounds, which an uncompressed run needs as well.
    """
    if not payload_bytes:
        return math.nan
    return (float32_bytes + setup_bytes) / (payload_bytes + setup_bytes)
