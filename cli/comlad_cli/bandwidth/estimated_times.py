"""The transfer times of a round in closed form, for an estimate without a run.

All devices transfer at once, and the slowest one determines the time. A transfer takes as long as
the slower of the device's own link and its equal share of the server's link. A trace counts with
its mean rate.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

from comlad.errors import ConfigError
from comlad.links.link import PACKET_BYTES, Channel, packet_bytes
from comlad.links.table import Network

# The keys of [network] and its subtables whose effect this model covers.
_MODELED_KEYS = ("profile", "uplink", "downlink", "rtt_ms", "devices", "egress", "ingress")
_INITIAL_WINDOW_BYTES = 10 * PACKET_BYTES  # RFC 6928


class _Path(NamedTuple):
    """One direction between the server and a device."""

    bytes_per_s: float
    delay_s: float

    def seconds(self, message_bytes: int, is_new_connection: bool = False) -> float:
        remaining = packet_bytes(message_bytes)
        seconds = self.delay_s
        if is_new_connection:
            # In slow start, TCP sends one window per round trip, and then doubles the window.
            rtt_s = 2 * self.delay_s
            window = _INITIAL_WINDOW_BYTES
            while window < remaining and window / self.bytes_per_s < rtt_s:
                seconds += rtt_s
                remaining -= window
                window *= 2
        return seconds + remaining / self.bytes_per_s


@dataclass(frozen=True, slots=True)
class TransferTimes:
    """Computes the seconds that the slowest device needs for messages of given sizes.

    Attributes:
        paths: The distinct pairs of a downlink and an uplink.
    """

    paths: frozenset[tuple[_Path, _Path]]

    @classmethod
    def of(cls, network: Network, devices: int) -> TransferTimes:
        """Model the links of this many devices; raises ConfigError for a key such as `loss`."""
        _check_keys(network.to_table())
        network.check_groups(devices)
        server = network.server_link()

        def path(own: Channel, shared: Channel) -> _Path:
            share = shared.capacity.bytes_per_s / devices
            return _Path(min(own.capacity.bytes_per_s, share), own.delay_s)

        links = network.distinct_links(devices)
        paths = [(path(link.down, server.down), path(link.up, server.up)) for link in links]
        return cls(frozenset(paths))

    def download(self, message_bytes: int, *, is_new_connection: bool = False) -> float:
        """The time to send a message to every device. A new connection begins with slow start."""
        return max(down.seconds(message_bytes, is_new_connection) for down, _ in self.paths)

    def round(self, down_bytes: int, up_bytes: int, *, is_new_connection: bool = False) -> float:
        """The time for a download and the reply to it, without any computation in between."""
        return max(
            down.seconds(down_bytes, is_new_connection) + up.seconds(up_bytes, is_new_connection)
            for down, up in self.paths
        )


def _check_keys(table: Mapping[str, Any]) -> None:
    for key, value in table.items():
        if key == "groups":
            for group in value.values():
                _check_keys(group)
        elif key == "server":
            _check_keys(value)
        elif key not in _MODELED_KEYS and value:
            problem = f"sets {key}, but an estimate covers only rates and round-trip times"
            fix = f"remove {key}, or measure its effect with an experiment file instead of a model"
            raise ConfigError(f"{problem}; {fix}", key=key, code="conflict")
