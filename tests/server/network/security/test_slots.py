"""The choice of the connections that are closed to keep slots free."""

from typing import Any, cast

from comlad.system.tcp import AcceptedConnection, Address
from comlad_server.network.security.slots import SPARE_CONNECTIONS, ConnectionSlots

DEVICES = 4
ALLOWED = DEVICES + 1024


class Port:
    """The connections of a server, without sockets."""

    def __init__(self, limit: int = DEVICES + SPARE_CONNECTIONS) -> None:
        self.open: list[AcceptedConnection] = []
        self.protected: set[Address] = set()
        self.senders: set[AcceptedConnection] = set()
        self.events: list[Any] = []
        self._count = 0
        self.slots = ConnectionSlots(
            cast(Any, self), limit, DEVICES, lambda: self.protected, self.events.append
        )

    def connect(self, host: str, count: int = 1, now: float = 0) -> list[AcceptedConnection]:
        numbers = range(self._count, self._count + count)
        self._count += count
        connections = [AcceptedConnection(number, (host, number), now) for number in numbers]
        self.open += connections
        return connections

    def scan(self, now: float) -> list[AcceptedConnection]:
        return list(self.open)

    def received_bytes(self, connection: AcceptedConnection) -> int:
        return 10**6 if connection in self.senders else 0

    def close(self, connection: AcceptedConnection) -> None:
        self.open.remove(connection)


def test_closes_the_oldest_connections_of_a_shared_address_unless_they_have_joined() -> None:
    port = Port()
    (device,) = port.connect("10.0.0.1")
    port.protected.add(device.peer)
    idle = port.connect("10.0.0.1", ALLOWED + 9)

    port.slots.poll(now=60)

    assert port.open == [device, *idle[10:]]


def test_keeps_a_slow_handshake_during_a_flood_from_a_different_network() -> None:
    port = Port()
    slow = port.connect("2001:db8:1::1", 2)
    for host in range(1500):
        port.connect(f"2001:db8:2::{host:x}")

    port.slots.poll(now=5)

    assert port.open[:2] == slow
    assert len(port.open) == ALLOWED


def test_closes_overdue_connections_before_those_of_the_largest_source() -> None:
    port = Port()
    for host in range(1500):
        port.connect(f"10.1.{host // 256}.{host % 256}")
    behind_proxy = port.connect("10.0.0.1", DEVICES, now=20)

    port.slots.poll(now=21)

    assert port.open[-DEVICES:] == behind_proxy


def test_keeps_few_connections_that_send_much_without_joining() -> None:
    port = Port()
    quiet = port.connect("10.0.0.1", 10)
    senders = port.connect("10.0.0.1", 200)
    port.senders.update(senders)

    port.slots.poll(now=0)

    assert port.open == quiet + senders[-128:]


def test_keeps_a_third_of_the_slots_free_under_a_low_file_limit() -> None:
    port = Port(limit=30)
    port.connect("10.0.0.1", 30)

    port.slots.poll(now=0)

    assert len(port.open) == 20


def test_names_the_largest_source_once_a_minute() -> None:
    port = Port()
    port.connect("10.0.0.1", DEVICES)
    port.slots.poll(now=0)
    assert not port.events

    port.connect("10.6.6.6", 132)
    for now in range(1, 100):
        port.slots.poll(now)

    assert len(port.events) == 2
    assert "132 of them from 10.6.6.6" in port.events[0].notice.text
