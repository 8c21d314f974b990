"""Two processes with one ID, as opposed to a reconnect, a restart or a move to a new host."""

from itertools import count
from pathlib import Path

import pytest
from support.cluster import SMALL
from support.connection_parts import parts_of
from support.simulated_clock import FakeClock

from comlad.errors import MessageError, Status
from comlad.experiment.toml_tables import read_experiment
from comlad_server.network.connections.attack_claims import ExpectedAttack
from comlad_server.network.connections.join_log import JoinLog
from comlad_server.network.connections.streams import Stream
from comlad_server.setup.prepare import prepare
from comlad_server.storage.join_file import JoinFile
from comlad_server.training.session import Session


async def write(_: bytes) -> None: ...


class Server:
    """Connections whose processes are named by their key. Each stream comes from the next port."""

    def __init__(self, directory: Path) -> None:
        prepared = prepare(read_experiment(SMALL))
        attack = ExpectedAttack(prepared.experiment, prepared.objective)
        self._log = JoinLog(JoinFile(directory), lambda _: None, attack=attack, has_trained=False)
        self._clock = FakeClock()
        self.connections = parts_of(Session(prepared), self._log, self._clock)
        self._ports = count(1)

    def join(
        self, key: str, *devices: int, host: str = "10.0.0.1", has_certificate: bool = True
    ) -> Stream:
        self._clock.now += 1  # stays below the limit on joins
        peer = f"ipv4:{host}:{next(self._ports)}"
        stream = Stream(devices or (0,), write, peer, process_key=key.encode())
        self.connections.lifecycle.join(stream, replace=has_certificate)
        return stream

    def duplicates(self) -> dict[tuple[int, ...], tuple[str, ...]]:
        return {each.devices: each.duplicates for each in self._log.summary() if each.duplicates}


@pytest.fixture
def server(tmp_path: Path) -> Server:
    return Server(tmp_path)


@pytest.mark.parametrize(
    "keys",
    [["a", "a", "a"], ["a", "b", "b", "c"], ["", "a", "", ""]],
    ids=["reconnects", "restarts", "without keys"],
)
def test_a_new_address_replaces_a_dead_connection(server: Server, keys: list[str]) -> None:
    streams = [server.join(key, host=f"10.0.0.{index}") for index, key in enumerate(keys)]

    assert list(server.connections.streams.joined) == streams[-1:]
    assert server.duplicates() == {}


@pytest.mark.parametrize("host", ["10.0.0.1", "10.0.0.2"], ids=["same host", "different host"])
def test_an_evicted_process_cannot_evict_its_successor(server: Server, host: str) -> None:
    older = server.join("a")
    newer = server.join("b", host=host)

    for _ in range(3):
        with pytest.raises(MessageError) as refusal:
            server.join("a")

    assert f"{host}:2" in str(older.end_reason)
    assert refusal.value.status == Status.ABORTED
    assert all(address in str(refusal.value) for address in ("10.0.0.1:5", f"{host}:2"))
    assert newer.end_reason is None
    assert server.duplicates() == {(0,): ("10.0.0.1:3", f"{host}:2")}


def test_the_older_process_stands_in_only_while_the_newer_one_is_away(server: Server) -> None:
    server.join("a")
    server.connections.lifecycle.leave(server.join("b"))

    stand_in = server.join("a")
    server.join("b")

    assert stand_in.end_reason is not None
    assert server.duplicates() == {(0,): ("10.0.0.1:3", "10.0.0.1:2")}


def test_a_restart_always_wins_against_duplicates(server: Server) -> None:
    for index in range(20):  # more processes than the server remembers
        server.join(f"restart {index}")
        if index:
            with pytest.raises(MessageError):
                server.join(f"restart {index - 1}")


def test_names_only_the_shared_devices(server: Server) -> None:
    server.join("a", 0, 1, 2)
    server.join("b", 1, 2, 3)

    with pytest.raises(MessageError, match="devices 1-2:"):
        server.join("a", 0, 1, 2)

    assert list(server.duplicates()) == [(1, 2)]


def test_a_copied_process_key_does_not_affect_other_devices(server: Server) -> None:
    victim = server.join("a", 0)
    server.join("a", 1)
    server.join("b", 1)

    server.join("a", 0)

    assert victim.end_reason is not None  # by its own reconnect
    assert server.duplicates() == {}


def test_without_certificates_the_connected_process_stays(server: Server) -> None:
    server.connections.lifecycle.leave(server.join("a", has_certificate=False))
    server.join("b", has_certificate=False)

    with pytest.raises(MessageError) as refusal:
        server.join("a", has_certificate=False)

    assert refusal.value.status == Status.ALREADY_EXISTS
    assert server.duplicates() == {(0,): ("10.0.0.1:3", "10.0.0.1:2")}
