"""The byte oracle: the ledger's sums hold, and its TCP bytes are those of the network.

The files are checked whenever a server process ends, however it ends:

- A server that writes its final summary has added exactly the network's bytes, for each site.
- A killed server has added at most those. It keeps the bytes of the participants up to the last
  recorded round that closed more than a second earlier.
- A resume neither adds nor removes a byte.
"""

import json
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

from comlad_server.network.connections.streams import Stream
from comlad_server.records.events.base import Event
from comlad_server.records.events.startup import ServerListening
from comlad_server.records.json_values import to_json_values
from comlad_server.records.reader import RunReader
from comlad_server.records.summary import Summary
from comlad_server.storage.run_file import RUN_FILE
from comlad_server.training.round_phases import OpenRound
from simulator.byte_files import ByteFiles, Entry, Json, add_up, purposes_of
from simulator.byte_medians import HonestCounts
from simulator.machine import now
from simulator.network import Connection, Listener
from simulator.scenario import Scenario

# The server saves the bytes outside of rounds once per second.
_SAVE_S = 1.01


class _Closing(NamedTuple):
    """The network's counts for the participants of a round, at the time of its close."""

    round: int
    time: float
    counts: Counter[Entry]


class ByteOracle:
    """Checks the byte counts of all server processes of a simulation.

    Args:
        violate: Called with the name of a check and the description of its violation.
    """

    def __init__(self, scenario: Scenario, violate: Callable[[str, str], None]) -> None:
        self._scenario = scenario
        self._violate = violate
        self._run_id = ""
        self._saved = Counter[Entry]()  # in the files, when the previous server ended
        self._saved_unrequested = Counter[Entry]()

        # The current server process.
        self._directory = Path()
        self._connections: list[Connection] = []
        self._admitted_peers: set[str] = set()
        self._closings: list[_Closing] = []
        self._is_counting = False

    def server_started(self, directory: Path, listener: Listener) -> None:
        self._directory = directory
        self._connections = listener.connections
        self._admitted_peers = set()
        self._closings = []

    def server_logged(self, event: Event) -> None:
        if isinstance(event, ServerListening):
            self._check_resume()

    def admitted(self, _: object, __: object, stream: Stream) -> None:
        self._admitted_peers.add(stream.peer)

    def closing(self, _: object, __: object, opened: OpenRound) -> None:
        participants = set(opened.cohort.devices)
        counts = self._capture().items()
        of_participants = {key: count for key, count in counts if participants & {*key.owners}}
        self._closings.append(_Closing(opened.plan.round, now(), Counter(of_participants)))

    def summarized(self, summary: Summary, *_: object) -> None:
        files = ByteFiles(self._directory)
        written = json.loads((self._directory / "summary.json").read_bytes())
        self._report("byte sums", _wrong_account("the summary", written))
        self._report(
            "byte sums", _differences("the summary", add_up([written]), add_up(files.lines))
        )
        self._check_traffic(written["traffic"], files)
        if not summary.provisional:
            self._check_padding(files)
            self._check_end(files, at_least=self._capture())

    def server_killed(self) -> None:
        if not self._is_counting:
            return
        files = ByteFiles(self._directory)
        durable = Counter[Entry]()
        for closing in self._closings:
            if closing.round < len(files.lines) and closing.time + _SAVE_S < now():
                durable |= closing.counts
        self._check_end(files, at_least=durable)

    def _check_resume(self) -> None:
        run_id = json.loads((self._directory / RUN_FILE).read_bytes())["run_id"]
        if run_id != self._run_id:
            self._run_id = run_id
            self._saved = Counter()

        files = ByteFiles(self._directory)
        self._report("byte sums", _differences("the resumed run", files.total(), self._saved))
        self._saved_unrequested = files.total("unrequested")
        # The server of a finished run only delivers the final model.
        self._is_counting = not (self._directory / "summary.json").exists()

    def _check_end(self, files: ByteFiles, at_least: Counter[Entry]) -> None:
        self._is_counting = False
        self._report("byte sums", _wrong_files(files))

        total = files.total()
        captured = self._capture()
        for key in sorted({*total, *captured}):
            added = total[key] - self._saved[key]
            if key.layer == "tcp" and not at_least[key] <= added <= captured[key]:
                expected = f"{at_least[key]} to {captured[key]}"
                self._violate("network bytes", f"{key} has grown by {added}, not by {expected}")
        self._saved = total

        # Reports and studies read a run in this way, even if it has no summary.
        reader = RunReader(self._directory, with_device_bytes=True)
        list(reader.read())
        ledger = reader.totals.ledger
        self._check_traffic(to_json_values(ledger.summary()), files)
        honest = HonestCounts(self._scenario, files)
        self._report("byte medians", honest.check_whole_run(ledger.whole_run()))

    def _check_traffic(self, traffic: Json, files: ByteFiles) -> None:
        """Check the key `traffic` of a summary."""
        self._report("byte sums", _wrong_traffic(traffic, files))
        honest = HonestCounts(self._scenario, files)
        self._report("byte medians", honest.check_figures(traffic))

    def _check_padding(self, files: ByteFiles) -> None:
        padding = Counter[Entry]()
        for connection in self._connections:
            padding[Entry(self._owners(connection), "up", "tcp")] += connection.metadata_bytes
        unrequested = files.total("unrequested") - self._saved_unrequested
        for key, count in (padding - unrequested).items():
            self._violate("network bytes", f"{count} bytes of padding in {key} count as requested")

    def _capture(self) -> Counter[Entry]:
        """The network's count for the connections on which the server has handled a call."""
        counts = Counter[Entry]()
        for connection in self._connections:
            if connection.was_served:
                owners = self._owners(connection)
                counts[Entry(owners, "up", "tcp")] += connection.up.delivered_bytes
                counts[Entry(owners, "down", "tcp")] += connection.down.sent_bytes
        return counts

    def _owners(self, connection: Connection) -> tuple[int, ...]:
        return connection.devices if connection.peer in self._admitted_peers else ()

    def _report(self, name: str, problems: Iterable[str]) -> None:
        for problem in problems:
            self._violate(name, problem)


def _wrong_files(files: ByteFiles) -> Iterator[str]:
    for purpose, account in files.accounts:
        yield from _wrong_account(f"an account of {purpose}", account)
    for line in files.lines:
        name = f"round {line['round']}"
        yield from _wrong_account(name, line)
        yield from _differences(name, add_up([line]), add_up(purposes_of(line).values()))


def _wrong_traffic(traffic: Json, files: ByteFiles) -> Iterator[str]:
    total = add_up([traffic["total"]])
    yield from _wrong_account("the total", traffic["total"])
    yield from _differences("the total", total, files.total())
    yield from _differences("the sum of purposes", add_up(traffic["purposes"].values()), total)
    for purpose, account in traffic["purposes"].items():
        yield from _wrong_account(purpose, account)
        yield from _differences(purpose, add_up([account]), files.total(purpose))


def _wrong_account(name: str, account: Json) -> Iterator[str]:
    """Describe negative counts, and totals that are not the sum of the devices and streams."""
    sums = Counter[tuple[str, str]]()
    for key, count in add_up([account]).items():
        if key.layer == "attached":  # this is a part of the payload, so it has no total
            payload = account["bytes"][key.direction]["payload"]
            if count > payload:
                yield f"{name} has {count} bytes for {key}, but only {payload} bytes of payload"
        else:
            sums[key.direction, key.layer] += count
        if count < 0:
            yield f"{name} has {count} bytes for {key}"

    totals = Counter[tuple[str, str]]()
    for direction, layers in account["bytes"].items():
        totals.update({(direction, layer): count for layer, count in layers.items()})
    yield from _differences(name, totals, sums)


def _differences(name: str, actual: Counter[Any], expected: Counter[Any]) -> Iterator[str]:
    for key in sorted({*actual, *expected}):
        if actual[key] != expected[key]:
            yield f"{name} has {actual[key]} bytes for {key}, not {expected[key]}"
