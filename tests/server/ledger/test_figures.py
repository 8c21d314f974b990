"""The median device's bytes, with counts that are small enough to check by hand."""

from collections.abc import Collection, Sequence

import pytest

from comlad_server.ledger import (
    ByteCount,
    Direction,
    Figure,
    Layer,
    Ledger,
    MessagePart,
    Purpose,
    RoundRoles,
)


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


def test_a_redrawn_attacker_counts_only_in_its_honest_rounds() -> None:
    ledger = Ledger(2)
    for attacker, sizes in enumerate([[999, 100], [100, 999]]):
        ledger.add_round(downloads(sizes).accounts(), {}, RoundRoles([0, 1], [0, 1], {attacker}))

    assert per_round(ledger) == Figure(100, low=100, high=100)
    assert ledger.whole_run()["down"]["message"] == 4 * 100


def test_a_sampled_device_counts_only_in_its_own_rounds() -> None:
    ledger = Ledger(3)
    for device, sizes in [(0, [100, 0, 0]), (0, [100, 0, 0]), (1, [0, 100, 0])]:
        ledger.add_round(downloads(sizes).accounts(), {}, RoundRoles([device], [device], set()))

    assert per_round(ledger) == Figure(100, low=100, high=100)
    assert ledger.whole_run()["down"]["message"] == 3 * 100


@pytest.mark.parametrize("later_rounds", [1, 19])
def test_the_first_model_counts_only_for_the_whole_run(later_rounds: int) -> None:
    ledger = ledger_of(downloads([152_000], Purpose.SETUP), *[downloads([742])] * later_rounds)

    assert per_round(ledger) == Figure(742, low=742, high=742)
    assert ledger.summary().per_device[Purpose.SETUP]["down"]["message"].median == 152_000
    assert ledger.whole_run()["down"]["message"] == 152_000 + 742 * later_rounds


def test_skips_a_round_whose_download_began_again() -> None:
    interrupted = downloads([30])
    interrupted.add_message(Direction.DOWN, [(0,)], 100, purpose=Purpose.RECOVERY)

    assert per_round(ledger_of(interrupted, downloads([100]))) == Figure(100, low=100, high=100)


@pytest.mark.parametrize(("measured", "expected"), [(1, None), (2, Figure(150, 150, 150))])
def test_a_layer_needs_counts_of_most_devices(measured: int, expected: Figure | None) -> None:
    count = downloads([100, 100, 100])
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


def test_continues_from_a_checkpoint_with_more_devices() -> None:
    ledger = Ledger.from_json(ledger_of(downloads([100, 100])).to_json())
    ledger.grow_to(3)
    ledger.add_round(
        downloads([200, 200, 200]).accounts(), {}, RoundRoles(range(3), range(3), set())
    )

    assert per_round(ledger) == Figure(150, low=150, high=200)
    assert ledger.summary().total.devices["down"]["message"] == [300, 300, 200]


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


def test_a_short_draw_does_not_make_a_run_cheaper() -> None:
    ledger = Ledger(3)
    roles = RoundRoles([0, 1], [0, 1], attackers=set(), planned=3)

    ledger.add_round(downloads([100, 100, 0]).accounts(), {}, roles)

    assert ledger.whole_run()["down"]["message"] == 3 * 100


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


def test_reads_a_checkpoint_without_attached_bytes() -> None:
    ledger = ledger_of(downloads([100, 100, 100]))
    saved = ledger.to_json()
    del saved["costs"]["regular_attached"], saved["costs"]["accepted_attached"]

    assert Ledger.from_json(saved) == ledger
