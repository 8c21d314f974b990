"""The server's side of the connections, without sockets or a log."""

from comlad_server.network.connections.assembly import Connections
from comlad_server.network.connections.join_log import JoinLog
from comlad_server.network.socket_counters.traffic_counter import TrafficCounter
from comlad_server.training.session import Session
from support.simulated_clock import FakeClock


def parts_of(
    session: Session, join_log: JoinLog | None = None, clock: FakeClock | None = None
) -> Connections:
    """Create the parts. The limits on joins and calls use `clock`, or one that stands still."""
    return Connections(
        session,
        traffic=TrafficCounter(session.coordinator.devices.count),
        join_log=join_log,
        observe=lambda _: None,
        limit_clock=clock or FakeClock(),
    )
