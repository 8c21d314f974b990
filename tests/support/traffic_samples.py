"""A small ledger for the tests of its readers."""

from typing import Any

from comlad_server.ledger.accounts import Direction, Layer, Purpose
from comlad_server.ledger.byte_count import ByteCount
from comlad_server.ledger.figures import RoundRoles
from comlad_server.ledger.ledger import Ledger
from comlad_server.records.json_values import to_json_values

ESTIMATE_NOTE = "~ estimated: devices that share a connection get equal parts of it"


def sample_traffic() -> Any:
    """The key `traffic` of summary.json after one round of three devices.

    Device 2 sends more TCP bytes than the others. All devices share a connection for their setup,
    and a stranger sends 40 bytes.
    """
    count = ByteCount(3)
    for device, tcp_bytes in enumerate([100, 110, 450]):
        count.add_message(Direction.DOWN, [(device,)], size=20)
        count.add_message(Direction.UP, [(device,)], size=90, payload=80)
        count.add_measured(Layer.TCP, (device,), up=tcp_bytes, down=50)

    outside = ByteCount(3)
    outside.add_measured(Layer.TCP, (0, 1, 2), up=300, down=9000, purpose=Purpose.SETUP)
    outside.add_measured(Layer.TCP, (), up=40, down=0, purpose=Purpose.UNREQUESTED)

    ledger = Ledger(3)
    roles = RoundRoles(asked=range(3), accepted=range(3), attackers=set())
    ledger.add_round(count.accounts(), count.framing(), roles)
    ledger.set_unrecorded(outside.accounts())
    return to_json_values(ledger.summary())
