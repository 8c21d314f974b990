"""The median device's bytes, with counts that are small enough to check by hand."""

import math
from collections.abc import Collection, Sequence

import msgspec
import pytest

from comlad.rounds.device_settings import Devices
from comlad.rounds.roles import byzantine_devices
from comlad_server.ledger.accounts import Direction, Layer, Purpose
from comlad_server.ledger.byte_count import ByteCount, MessagePart
from comlad_server.ledger.figures import (
    ConfiguredAttackers,
    Figure,
    RoundRoles,
    float32_round_bytes,
    medians,
    two_way_saving,
)
from comlad_server.ledger.ledger import Ledger


def downloads(sizes: Sequence[int], purpose: Purpose = Purpose.ROUNDS) -> ByteCount:
    """A round in which each device with a positive size gets one message of that size."""
    count = ByteCount(len(sizes))
    for device, size in enumerate(sizes):
        if size:
            count.add_message(Direction.DOWN, [(device,)], size, purpose=purpose)
    return count


def ledger_of(
    *rounds: ByteCount, attackers: Collection[int] = (), missing: Collection[int] = ()
) -> Ledger:
    devices = range(len(rounds[0].total().devices["up"]["message"]))
    roles = RoundRoles(devices, set(devices).difference(missing), frozenset(attackers))
    ledger = Ledger(len(devices))
    for count in rounds:
        ledger.add_round(count.accounts(), count.framing(), roles)
    return ledger


def per_round(ledger: Ledger, layer: str = "message") -> Figure | None:
    return ledger.summary().per_round["down"].get(layer)


@pytest.mark.parametrize(("size", "median"), [(1, 100), (10**9, 120)])
def test_two_of_five_devices_cannot_leave_the_honest_range(size: int, median: int) -> None:
    ledger = ledger_of(downloads([100, 110, 120, size, size]))

    assert per_round(ledger) == Figure(median, low=min(size, 100), high=max(size, 120))
    assert ledger.whole_run()["down"]["message"] == 5 * median


def test_omits_configured_attackers_and_missing_devices() -> None:
    ledger = ledger_of(downloads([100, 110, 1, 1, 1]), attackers=[2, 3], missing=[4])

    assert per_round(ledger) == Figure(105, low=100, high=110)
    assert ledger.whole_run()["down"]["message"] == 5 * 105


def test_the_first_model_counts_only_for_the_whole_run() -> None:
    ledger = ledger_of(downloads([152_000], Purpose.SETUP), *[downloads([742])] * 19)

    assert per_round(ledger) == Figure(742, low=742, high=742)
    assert ledger.summary().per_device[Purpose.SETUP]["down"]["message"].median == 152_000
    assert ledger.whole_run()["down"]["message"] == 152_000 + 742 * 19


@pytest.mark.parametrize(("measured", "expected"), [(2, None), (3, Figure(150, 150, 150))])
def test_a_layer_needs_counts_of_most_devices(measured: int, expected: Figure | None) -> None:
    count = downloads([100] * 4)
    for device in range(measured):
        count.add_measured(Layer.TCP, (device,), up=50, down=150)
    ledger = ledger_of(count)

    assert per_round(ledger, "tcp") == expected
    assert ("tcp" in ledger.whole_run()["down"]) == (expected is not None)
    assert ledger.summary().total.bytes["down"]["tcp"] == 150 * measured


@pytest.mark.parametrize(
    ("sharing", "expected"),
    [(2, Figure(100, 100, 300)), (3, Figure(200, 100, 200, is_estimate=True))],
)
def test_is_an_estimate_only_if_the_median_device_shares(sharing: int, expected: Figure) -> None:
    count = downloads([0] * sharing + [100] * (5 - sharing))
    count.add_message(Direction.DOWN, [tuple(range(sharing))], 600)

    assert per_round(ledger_of(count)) == expected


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


def test_devices_with_only_a_first_round_still_outvote_an_attacker() -> None:
    ledger = ledger_of(downloads([500, 500, 500], Purpose.SETUP))
    ledger.add_round(downloads([0, 100, 10**9]).accounts(), {}, RoundRoles([1, 2], [1, 2], set()))

    assert per_round(ledger) == Figure(500, low=100, high=10**9, includes_setup=True)


def uploads(attached: Sequence[int]) -> ByteCount:
    """A round in which each device sends an update of 40 bytes, and this many bytes of buffers."""
    count = ByteCount(len(attached))
    for device, size in enumerate(attached):
        part = MessagePart(0, payload_bytes=40 + size, bytes=50 + size, attached_bytes=size)
        count.add_message(Direction.UP, [(device,)], part.bytes, parts=[part])
    return count


def test_one_of_three_devices_cannot_inflate_the_attached_bytes() -> None:
    ledger = ledger_of(uploads([8, 0, 10**9]), uploads([0, 8, 10**9]))

    # Each honest device has sent 8 bytes of buffers in two rounds.
    payload = ledger.summary().per_round["up"]["payload"]
    assert (payload.median, payload.attached) == (44, 4)


def test_a_figure_without_attached_bytes_omits_their_key() -> None:
    figures = ledger_of(uploads([0])).summary().per_round

    assert msgspec.to_builtins(figures["up"]["payload"]) == {"median": 40, "low": 40, "high": 40}


def test_medians_drop_the_ranges() -> None:
    figures = {"up": {"tcp": Figure(2, low=1, high=3)}, "down": {}}

    assert medians(figures) == {"up": {"tcp": 2}, "down": {}}


def test_a_saving_compares_with_float32_in_both_directions_and_the_same_buffers() -> None:
    float32_bytes = float32_round_bytes(parameters=100, attached=50)

    assert float32_bytes == 400 + 400 + 50
    assert two_way_saving(float32_bytes, real_bytes=85) == 10
    assert math.isnan(two_way_saving(float32_bytes, real_bytes=0))


@pytest.mark.parametrize("redraw", [False, True])
def test_the_configured_attackers_are_those_of_the_run(redraw: bool) -> None:
    devices = Devices(count=20, byzantine=3, redraw=redraw)

    attackers = [ConfiguredAttackers(devices, seed=7).in_round(round) for round in range(3)]

    assert attackers == [byzantine_devices(devices, 7, round) for round in range(3)]
    assert len(set(attackers)) == (3 if redraw else 1)
