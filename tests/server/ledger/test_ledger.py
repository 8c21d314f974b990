"""The ledger of a whole run, compared with the rules in docs/concepts/byte-accounting.md."""

import json
from collections import Counter
from dataclasses import dataclass
from itertools import product
from random import Random
from statistics import median

import pytest

from comlad_server.ledger.accounts import (
    ATTACHED,
    DIRECTIONS,
    LAYERS,
    Account,
    Direction,
    Layer,
    Purpose,
)
from comlad_server.ledger.byte_count import ByteCount, MessagePart
from comlad_server.ledger.figures import Figure, RoundRoles
from comlad_server.ledger.ledger import Ledger, TrafficSummary

IRREGULAR = (Purpose.SETUP, Purpose.RECOVERY)
KERNEL_LAYERS = ("tcp", "link")

# Bytes by purpose, device, direction and layer.
Sizes = Counter[tuple[Purpose, int, str, str]]


@dataclass
class Round:
    roles: RoundRoles
    count: ByteCount
    sizes: Sizes  # including each device's part of the shared bytes
    shared: Sizes

    def is_regular(self, device: int, direction: str, layer: str) -> bool:
        # A transfer causes acknowledgments in the opposite direction.
        directions = DIRECTIONS if layer in KERNEL_LAYERS else [direction]
        for purpose, each in product(IRREGULAR, directions):
            if self.sizes[purpose, device, each, "message"]:
                return False
        measured_layer = layer if layer in KERNEL_LAYERS else "message"
        return self.sizes[Purpose.ROUNDS, device, direction, measured_layer] > 0


def random_round(rng: Random, devices: int, has_counters: set[int]) -> Round:
    asked = rng.sample(range(devices), rng.randint(1, devices))
    roles = RoundRoles(
        asked=asked,
        accepted=[device for device in asked if rng.random() < 0.8],
        attackers=set(rng.sample(range(devices), rng.randint(0, 1))),
        planned=rng.choice([0, 3]),
    )
    count = ByteCount(devices)
    sizes = Sizes()
    shared = Sizes()

    for device, direction, purpose in product(range(devices), Direction, Purpose):
        is_expected = purpose is Purpose.ROUNDS and device in asked
        if rng.random() > (0.9 if is_expected else 0.15):
            continue
        size = rng.choice([1, rng.randrange(2, 1000)])
        payload = rng.choice([0, size // 2])
        attached = rng.choice([0, payload // 2])
        part = MessagePart(0, payload, size, attached)
        count.add_message(direction, [(device,)], size, parts=[part], purpose=purpose)
        layers = {"payload": payload, "message": size, ATTACHED: attached}
        if device in has_counters and rng.random() < 0.9:
            for layer in (Layer.TCP, Layer.LINK):
                size += rng.randrange(1, 100)
                up, down = (size, 0) if direction is Direction.UP else (0, size)
                count.add_measured(layer, (device,), up, down, purpose)
                layers[LAYERS[layer]] = size
        for name, size in layers.items():
            sizes[purpose, device, DIRECTIONS[direction], name] = size

    if rng.random() < 0.4:
        stream = tuple(rng.sample(range(devices), 2))
        purpose = rng.choice(list(Purpose))
        count.add_message(Direction.DOWN, [stream], 60, purpose=purpose)
        members = set(stream).intersection(asked) or set(stream)
        for device in members:
            shared[purpose, device, "down", "message"] = 60 // len(members)
    count.add_measured(Layer.TCP, (), up=rng.choice([0, 40]), down=0, purpose=Purpose.UNREQUESTED)
    return Round(roles, count, sizes + shared, shared)


def honest_rounds(rounds: list[Round], role: str) -> dict[int, list[Round]]:
    """The rounds in which each device was asked or accepted, and was not an attacker."""
    by_device: dict[int, list[Round]] = {}
    for each in rounds:
        for device in set(getattr(each.roles, role)) - each.roles.attackers:
            by_device.setdefault(device, []).append(each)
    return dict(sorted(by_device.items()))


def total(
    sizes: list[Sizes], purposes: list[Purpose], device: int, direction: str, layer: str
) -> int:
    return sum(each[purpose, device, direction, layer] for each in sizes for purpose in purposes)


def expected_per_round(rounds: list[Round], direction: str, layer: str) -> Figure | None:
    devices = honest_rounds(rounds, "accepted")
    own_figures = []
    for device, accepted in devices.items():
        regular = [each for each in accepted if each.is_regular(device, direction, layer)]
        requested = [Purpose.ROUNDS, *IRREGULAR]
        purposes = [Purpose.ROUNDS] if regular else requested
        sizes = [each.sizes for each in regular or accepted]
        mean = total(sizes, purposes, device, direction, layer) / len(sizes)
        attached = total(sizes, purposes, device, direction, ATTACHED) / len(sizes)
        shared = total([each.shared for each in accepted], requested, device, direction, layer)
        if mean or layer not in KERNEL_LAYERS:
            own_figures.append(Figure(mean, mean, mean, shared > 0, not regular, attached))
    if len(own_figures) <= len(devices) / 2:
        return None

    ranked = sorted(own_figures, key=lambda figure: figure.median)
    middle = [ranked[(len(ranked) - 1) // 2], ranked[len(ranked) // 2]]
    return Figure(
        median=median(figure.median for figure in ranked),
        low=ranked[0].median,
        high=ranked[-1].median,
        is_estimate=any(figure.is_estimate for figure in middle),
        includes_setup=any(figure.includes_setup for figure in middle),
        attached=median(figure.attached for figure in ranked) if layer == "payload" else 0,
    )


def expected_whole_run(rounds: list[Round], direction: str, layer: str) -> int | None:
    asked = honest_rounds(rounds, "asked")
    devices = honest_rounds(rounds, "accepted") or asked
    rates = []
    for device in devices:
        sizes = [each.sizes for each in rounds if device not in each.roles.attackers]
        size = total(sizes, list(Purpose), device, direction, layer)
        if size or layer not in KERNEL_LAYERS:
            rates.append(size / len(asked[device]))
    if len(rates) <= len(devices) / 2:
        return None

    updates = sum(max(len(each.roles.asked), each.roles.planned) for each in rounds)
    return round(median(rates) * updates)


def restarted(ledger: Ledger) -> Ledger:
    return Ledger.from_json(json.loads(json.dumps(ledger.to_json())))


def test_the_figures_follow_the_rules_across_restarts_and_new_devices() -> None:
    rng = Random(0)
    for _ in range(30):
        devices = rng.randint(2, 5)
        has_counters = {device for device in range(10) if rng.random() < 0.7}
        ledger = Ledger(devices)
        rounds = []
        for _ in range(rng.randint(1, 5)):
            rounds.append(random_round(rng, devices, has_counters))
            ledger.add_round(rounds[-1].count.accounts(), {}, rounds[-1].roles)
            if rng.random() < 0.3:
                ledger = restarted(ledger)
                devices += rng.randint(0, 1)
                ledger.grow_to(devices)

        per_round = ledger.summary().per_round
        whole_run = ledger.whole_run()

        for direction, layer in product(DIRECTIONS, LAYERS):
            figure = per_round.get(direction, {}).get(layer)
            assert figure == expected_per_round(rounds, direction, layer)
            if honest_rounds(rounds, "asked"):
                size = whole_run[direction].get(layer)
                assert size == expected_whole_run(rounds, direction, layer)
        participants = [device for each in rounds for device in each.roles.asked]
        assert ledger.rounds_per_device() == len(participants) / len(set(participants))


def uploads(*sizes: int, purpose: Purpose = Purpose.ROUNDS) -> ByteCount:
    """One message of each device, whose transport takes 20 more bytes."""
    count = ByteCount(len(sizes))
    for device, size in enumerate(sizes):
        count.add_message(Direction.UP, [(device,)], size, purpose=purpose)
        count.add_measured(Layer.TCP, (device,), up=size + 20, down=0, purpose=purpose)
    return count


def ledger_of(*rounds: ByteCount, attackers: frozenset[int] = frozenset()) -> Ledger:
    ledger = Ledger(2)
    for count in rounds:
        ledger.add_round(count.accounts(), count.framing(), RoundRoles([0, 1], [0, 1], attackers))
    return ledger


def test_an_empty_ledger_has_zeros_and_no_figures() -> None:
    ledger = Ledger(2)

    assert ledger.summary() == TrafficSummary(total=Account.empty(2))
    assert ledger.recorded() == Account.empty(2)
    assert ledger.whole_run() == Account.empty(2).bytes
    assert ledger.overhead() == {}
    assert ledger.rounds_per_device() == 0


def test_the_summary_adds_the_latest_total_of_unrecorded_bytes_to_the_records() -> None:
    ledger = ledger_of(uploads(100, 200), uploads(1, 3, purpose=Purpose.SETUP))

    ledger.set_unrecorded(uploads(5, 5, purpose=Purpose.SETUP).accounts())
    ledger.set_unrecorded(uploads(10, 30, purpose=Purpose.SETUP).accounts())

    summary = ledger.summary()
    assert summary.total.devices["up"]["message"] == [111, 233]
    assert summary.purposes[Purpose.SETUP].devices["up"]["message"] == [11, 33]
    assert list(summary.per_device) == [Purpose.SETUP]
    assert summary.per_device[Purpose.SETUP]["up"] == {
        "payload": Figure(0, low=0, high=0),
        "message": Figure(22, low=11, high=33),
        "tcp": Figure(62, low=51, high=73),
    }
    assert ledger.recorded().devices["up"]["message"] == [101, 203]
    assert ledger.recorded_bytes() == ledger.recorded().bytes


def test_a_shared_setup_is_divided_among_all_devices_of_its_connection() -> None:
    setup = ByteCount(2)
    setup.add_measured(Layer.TCP, (0, 1), up=0, down=900, purpose=Purpose.SETUP)
    ledger = ledger_of(uploads(100, 100), attackers=frozenset([1]))

    ledger.set_unrecorded(setup.accounts())

    figure = ledger.summary().per_device[Purpose.SETUP]["down"]["tcp"]
    assert figure == Figure(450, low=450, high=450, is_estimate=True)


def test_a_checkpoint_keeps_the_overhead_of_all_records() -> None:
    ledger = restarted(ledger_of(uploads(100, 200), uploads(300, 400)))

    # Of a message's 20 extra bytes, 5 are gRPC's prefix and 9 are the frame header.
    up = ledger.overhead()["up"]
    assert (up.messages, up.rest) == (4, 4 * 6)


def test_without_an_honest_device_runs_are_compared_by_their_totals() -> None:
    only_attackers = ledger_of(uploads(100, 200), attackers=frozenset([0, 1]))
    without_roles = Ledger(2)
    without_roles.add_round(uploads(100, 200).accounts(), {}, roles=None)

    for ledger in (only_attackers, without_roles):
        assert ledger.summary().per_round == {}
        assert ledger.whole_run()["up"] == {"payload": 0, "message": 300, "tcp": 340}


def test_without_an_accepted_update_the_whole_run_follows_the_honest_participants() -> None:
    ledger = Ledger(2)

    ledger.add_round(uploads(100, 999).accounts(), {}, RoundRoles([0, 1], [], attackers={1}))

    assert ledger.whole_run()["up"]["message"] == 2 * 100


def test_the_rounds_per_device_ignore_devices_that_were_never_asked() -> None:
    ledger = Ledger(2)

    for _ in range(3):
        ledger.add_round({}, {}, RoundRoles(asked=[1], accepted=[], attackers={1}))

    assert ledger.rounds_per_device() == 3


def test_new_devices_have_zeros_and_earlier_devices_are_never_dropped() -> None:
    ledger = ledger_of(uploads(100, 200))

    ledger.grow_to(3)
    ledger.grow_to(1)

    summary = restarted(ledger).summary()
    for account in (summary.total, summary.purposes[Purpose.ROUNDS], ledger.recorded()):
        assert account.devices["up"]["tcp"] == [120, 220, 0]


def test_a_finished_run_keeps_the_summary_that_it_has_written() -> None:
    written = ledger_of(uploads(100, 200)).summary()
    ledger = Ledger(2)

    ledger.finish(written)

    assert ledger.summary() == written


def test_ledgers_are_equal_if_their_records_are() -> None:
    ledger = ledger_of(uploads(100, 200))

    assert restarted(ledger) == ledger
    assert ledger_of(uploads(200, 100)) != ledger
    assert ledger != ledger.to_json()


@pytest.mark.parametrize(
    ("change", "reason"),
    [({"devices": 3}, "reshape"), ({"devices": "2"}, "Expected `int`"), ({"x": 1}, "unknown")],
)
def test_refuses_a_damaged_checkpoint(change: dict[str, object], reason: str) -> None:
    with pytest.raises(ValueError, match=reason):
        Ledger.from_json(Ledger(2).to_json() | change)
