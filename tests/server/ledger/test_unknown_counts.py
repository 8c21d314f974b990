"""The median if an honest device has no count."""

import pytest

from comlad_server.ledger import ByteCount, Layer, Ledger, RoundRoles


@pytest.mark.parametrize(("size", "median"), [(1, 100), (10**9, 110)])
def test_a_device_without_a_count_does_not_help_an_attacker(size: int, median: int) -> None:
    count = ByteCount(4)
    for device, down in enumerate([100, 110, size]):  # device 3 has no TCP count
        count.add_measured(Layer.TCP, (device,), up=50, down=down)
    ledger = Ledger(4)

    ledger.add_round(count.accounts(), {}, RoundRoles(range(4), range(4), attackers=set()))

    # The middle one of the three known counts is honest, whichever size the attacker has.
    assert ledger.summary().per_round["down"]["tcp"].median == median
    assert ledger.whole_run()["down"]["tcp"] == 4 * median
