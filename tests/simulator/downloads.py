"""The rules for repeated downloads of the model, checked against the messages on the network.

- A site that one round has sent four copies of the model must pause before it rejoins.
- No site must pause earlier. `oracles` makes no allowance for pauses when it checks progress.
- Only one download per site and round has the purpose "rounds".
"""

from collections import Counter, defaultdict
from collections.abc import Callable
from fractions import Fraction

from comlad_server.ledger.accounts import Purpose
from comlad_server.network.connections.streams import Stream
from comlad_server.records.round_record import RoundRecord
from comlad_server.training.round_phases import OpenRound
from simulator.machine import is_alive, now
from simulator.network import Call, Listener
from simulator.wasted_bytes import round_piece

_MAX_COPIES = 4
_SHORTEST_PAUSE_S = 1.0

_Site = tuple[int, ...]


class DownloadOracle:
    """Follows the Round messages and the states that the current server process writes."""

    def __init__(self, violate: Callable[[str], None]) -> None:
        self._violate = violate
        self._model_bytes: dict[int, int] = {}  # by plan id
        self._download_bytes = defaultdict[_Site, Counter[int]](Counter)  # the longest, by plan id
        self._recorded_bytes = Counter[_Site]()
        # The transfers since the latest round has opened.
        self._copies = defaultdict[_Site, list[tuple[float, Fraction]]](list)  # with their times
        self._state_calls = defaultdict[_Site, set[Call]](set)

    def server_started(self, listener: Listener) -> None:
        listener.on_response = self._written
        self._download_bytes.clear()
        self._recorded_bytes.clear()
        self._copies.clear()
        self._state_calls.clear()

    def opened(self, opened: OpenRound, *_: object) -> None:
        self._model_bytes[opened.plan.plan_id] = opened.broadcast.full_bytes
        self._copies.clear()
        self._state_calls.clear()

    def admitted(self, _: object, __: object, stream: Stream) -> None:
        copies = self._copies_since(now() - _SHORTEST_PAUSE_S, stream.devices)
        if copies >= _MAX_COPIES:
            self._violate(f"devices {stream.devices} rejoin at once after {copies:.1f} models")

    def limited(self, must_pause: bool, _: object, site: _Site) -> None:
        copies = self._copies_since(0.0, site) + len(self._state_calls[site])
        if must_pause and copies < _MAX_COPIES:
            self._violate(f"devices {site} must pause after only {copies:.1f} models")

    def recorded(self, record: RoundRecord) -> None:
        """Compare running totals, because a slow download may end in a later round."""
        account = record.accounts.get(Purpose.ROUNDS)
        if account is None:
            return
        for stream in account.streams:
            self._recorded_bytes[tuple(stream["devices"])] += stream["down"]["message"]

        own_bytes = account.devices["down"]["message"]
        for site, downloads in self._download_bytes.items():
            self._recorded_bytes[site] += sum(own_bytes[device] for device in site)
            excess = self._recorded_bytes[site] - downloads.total()
            if excess > 0:
                self._violate(f"{excess} repeated bytes to devices {site} count as rounds")

    def _written(self, call: Call, message: bytes) -> None:
        if not is_alive():
            return
        site = call.connection.devices
        if call.path.endswith("/FetchEstimatorState"):
            self._state_calls[site].add(call)
        elif call.path.endswith("/Train") and (piece := round_piece(message)):
            downloads = self._download_bytes[site]
            downloads[piece.plan_id] = max(downloads[piece.plan_id], piece.offset + piece.size)
            copies = Fraction(piece.size, self._model_bytes[piece.plan_id])
            self._copies[site].append((now(), copies))

    def _copies_since(self, start: float, site: _Site) -> float:
        return float(sum(copies for time, copies in self._copies[site] if time > start))
