"""The bytes of one round, the sums of such counts, and their protocol overhead."""

from collections import Counter
from copy import deepcopy
from random import Random

import pytest

from comlad_server.ledger.accounts import (
    ATTACHED,
    DIRECTIONS,
    LAYERS,
    Account,
    Accounts,
    Direction,
    Layer,
    Purpose,
    add_accounts,
    as_unfinished,
    outermost,
)
from comlad_server.ledger.byte_count import (
    ByteCount,
    MessagePart,
    OutgoingMessage,
    Overhead,
    group_by_message_size,
    overhead,
)

UP = Direction.UP
DOWN = Direction.DOWN

# Bytes by purpose, owner, direction and layer. The owner is one device, several, or none.
Entries = Counter[tuple[Purpose, tuple[int, ...], str, str]]


def add_random_traffic(rng: Random, count: ByteCount, devices: int, expected: Entries) -> None:
    """Count a message, a rejected reply, or a reading of the kernel's counters."""
    purpose, earlier_purpose = rng.sample(list(Purpose), 2)
    ids = rng.sample(range(devices), devices)
    width = rng.randint(1, 3)
    streams = [tuple(ids[start : start + width]) for start in range(0, devices - width + 1, width)]

    action = rng.choice(["message", "rejection", "reading"])
    if action == "reading":
        layer = rng.choice([Layer.TCP, Layer.LINK])
        owner = rng.choice([streams[0], ()])
        up, down = rng.choices([0, 7, 2**32], k=2)
        count.add_measured(layer, owner, up, down, purpose)
        expected[purpose, owner, "up", LAYERS[layer]] += up
        expected[purpose, owner, "down", LAYERS[layer]] += down
        return

    slots = rng.sample(range(width), rng.randint(0, width))
    parts = [MessagePart(slot, 20 + slot, 30 + slot, rng.choice([0, 4])) for slot in slots]
    shared_size = rng.choice([0, 100])
    size = shared_size + sum(part.bytes for part in parts)
    if action == "message":
        direction = rng.choice([UP, DOWN])
        shared_payload = rng.randint(0, shared_size)
        count.add_message(direction, streams, size, shared_payload, parts, purpose=purpose)
    else:
        direction = UP
        shared_payload = 0
        count.add_message(UP, streams, size, parts=parts, purpose=earlier_purpose)
        for stream in streams:
            count.move_upload(stream, size, parts, old=earlier_purpose, new=purpose)

    name = DIRECTIONS[direction]
    for stream in streams:
        expected[purpose, stream, name, "payload"] += shared_payload
        expected[purpose, stream, name, "message"] += shared_size
        for part in parts:
            device = (stream[part.slot],)
            expected[purpose, device, name, "payload"] += part.payload_bytes
            expected[purpose, device, name, "message"] += part.bytes
            expected[purpose, device, name, ATTACHED] += part.attached_bytes


def entries_of(accounts: Accounts) -> Entries:
    entries = Entries()
    for purpose, account in accounts.items():
        for direction, layers in account.devices.items():
            for layer, row in layers.items():
                for device, size in enumerate(row):
                    entries[purpose, (device,), direction, layer] = size
        for stream in account.streams:
            for direction, sizes in (("up", stream["up"]), ("down", stream["down"])):
                for layer, size in sizes.items():
                    entries[purpose, tuple(stream["devices"]), direction, layer] = size
    return entries


def assert_matches(accounts: Accounts, expected: Entries) -> None:
    assert entries_of(accounts) == expected  # a Counter ignores zeros

    nonzero = +expected
    assert set(accounts) == {purpose for purpose, _, _, _ in nonzero}
    for purpose, account in accounts.items():
        entries = {key[1:]: size for key, size in nonzero.items() if key[0] == purpose}
        totals = Counter[tuple[str, str]]()
        for (_, direction, layer), size in entries.items():
            totals[direction, layer] += size

        # Payload and message bytes are always counted, and a layer includes the previous ones.
        measured = {"message", *(layer for _, layer in totals if layer != ATTACHED)}
        layers = LAYERS[: max(map(LAYERS.index, measured)) + 1]
        for direction in DIRECTIONS:
            assert account.bytes[direction] == {layer: totals[direction, layer] for layer in layers}
            assert (ATTACHED in account.devices[direction]) == (totals[direction, ATTACHED] > 0)

        shared = sorted({owner for owner, _, _ in entries if len(owner) != 1})
        assert [stream["devices"] for stream in account.streams] == list(map(list, shared))
        for layer in LAYERS:
            owners = [key[0] for key in entries if key[1:] == ("down", layer)]
            assert account.receivers(layer) == set().union(*owners)


def test_every_byte_has_one_owner_and_one_purpose_in_each_round_and_in_their_sum() -> None:
    rng = Random(0)
    for _ in range(15):
        total: Accounts = {}
        expected_total = Entries()
        for devices in rng.choices([3, 5], k=3):  # a resumed run may have more devices
            count = ByteCount(devices)
            expected = Entries()
            for _ in range(rng.randrange(10)):
                add_random_traffic(rng, count, devices, expected)
            terms = (total, count.accounts())
            copies = deepcopy(terms)

            total = add_accounts(*terms)

            expected_total += expected
            assert_matches(count.accounts(), expected)
            assert_matches(total, expected_total)
            assert list(total) == [purpose for purpose in Purpose if purpose in total]
            assert terms == copies


def test_starts_with_zeros() -> None:
    assert ByteCount(2).total() == Account(
        bytes={direction: {"payload": 0, "message": 0} for direction in DIRECTIONS},
        devices={direction: {"payload": [0, 0], "message": [0, 0]} for direction in DIRECTIONS},
    )


def test_a_connection_of_no_device_adds_no_layer_to_the_devices() -> None:
    count = ByteCount(2)
    count.add_message(UP, [(0, 1)], 10)
    assert count.total().no_device == {}

    count.add_measured(Layer.TCP, (), up=42, down=7, purpose=Purpose.UNREQUESTED)

    total = count.total()
    assert total.devices["up"] == {"payload": [0, 0], "message": [0, 0]}
    assert total.bytes["up"] == {"payload": 0, "message": 10, "tcp": 42}
    assert (total.no_device["up"]["tcp"], total.no_device["down"]["tcp"]) == (42, 7)


def test_later_traffic_does_not_change_earlier_results() -> None:
    count = ByteCount(3)
    count.add_message(UP, [(0, 2)], 9, parts=[MessagePart(0, 4, 5, 4)])
    results = (count.accounts(), count.framing())
    before = deepcopy(results)

    for direction in (UP, DOWN):
        count.add_message(direction, [(0, 2)], 9, parts=[MessagePart(0, 4, 5, 4)])

    assert results == before


def test_an_outgoing_message_is_a_download() -> None:
    count = ByteCount(3)
    parts = [MessagePart(slot=0, payload_bytes=5, bytes=7)]

    OutgoingMessage((2, 1), 100, payload=80, parts=parts, purpose=Purpose.SETUP).add_to(count)

    setup = count.accounts()[Purpose.SETUP]
    assert setup.bytes["down"] == {"payload": 85, "message": 100}
    assert setup.devices["down"]["message"] == [0, 0, 7]


def test_an_unfinished_round_is_recovery_except_for_its_unrequested_bytes() -> None:
    count = ByteCount(1)
    for purpose, size in zip(Purpose, [1, 20, 300, 4000], strict=True):
        count.add_message(UP, [(0,)], size, purpose=purpose)

    accounts = as_unfinished(count.accounts())

    sizes = {purpose: account.bytes["up"]["message"] for purpose, account in accounts.items()}
    assert sizes == {"recovery": 321, "unrequested": 4000}


def test_the_outermost_layer_depends_neither_on_the_order_nor_on_the_sizes() -> None:
    assert outermost({"tcp": 3, "link": 2, "payload": 1}) == 2


@pytest.mark.parametrize(
    ("streams", "sizes", "groups"),
    [
        ([(0,), (1,), (2,)], [5, 5, 5], [[(0,), (1,), (2,)]]),
        ([(0,), (1,), (2,)], [5, 6, 5], [[(0,), (2,)], [(1,)]]),
        ([(0,), (1, 2)], [5, 5, 5], [[(0,)], [(1, 2)]]),
        ([(0, 1), (2, 3), (5, 4)], [5, 6, 6, 5, 6, 5], [[(0, 1), (5, 4)], [(2, 3)]]),
        ([(0,), (1, 2)], [(5, 6), 5, 6], [[(0,)], [(1, 2)]]),  # a size may be a tuple
    ],
)
def test_groups_the_streams_that_have_the_same_size_in_each_slot(
    streams: list[tuple[int, ...]], sizes: list[int], groups: list[list[tuple[int, ...]]]
) -> None:
    assert group_by_message_size(streams, sizes) == groups


# A frame has up to 2**14 bytes on the uplink and 2**22 on the downlink. gRPC's prefix takes 5.
@pytest.mark.parametrize(("direction", "frame_bytes"), [(UP, 2**14), (DOWN, 2**22)])
def test_counts_the_frames_on_every_stream(direction: Direction, frame_bytes: int) -> None:
    for size, frames in {0: 1, frame_bytes - 5: 1, frame_bytes - 4: 2}.items():
        count = ByteCount(3)

        count.add_message(direction, [(0,), (1,), (2,)], size)

        framing = count.framing()[DIRECTIONS[direction]]
        assert (framing["messages"], framing["frames"]) == (3, 3 * frames)


def test_itemizes_the_overhead_of_each_measured_layer() -> None:
    count = ByteCount(1)
    for _ in range(3):
        count.add_message(UP, [(0,)], 500)
        count.add_message(DOWN, [(0,)], 5_000_000)
    assert overhead(count.total().bytes, count.framing()) == {}

    for _ in range(3):
        count.add_measured(Layer.TCP, (0,), up=820, down=5_000_100)
        count.add_retransmitted(300)  # they are part of the 820 bytes
    assert overhead(count.total().bytes, count.framing())["up"].packets is None

    for _ in range(3):
        count.add_measured(Layer.LINK, (0,), up=952, down=5_230_000)
        count.add_packets(up=2, down=3454)

    # gRPC's prefix is a flag and a 4-byte length, and a frame header has 9 bytes (RFC 9113).
    # A download needs two frames of at most 4 MiB.
    estimated = ["http2_frames", "rest", "packets", "packet_headers"]
    assert overhead(count.total().bytes, count.framing()) == {
        "up": Overhead(
            messages=3,
            grpc_prefix=3 * 5,
            http2_frames=3 * 9,
            rest=3 * (820 - 500 - 300 - 5 - 9),
            estimated=estimated,
            retransmitted=3 * 300,
            packets=3 * 2,
            packet_headers=3 * (952 - 820),
        ),
        "down": Overhead(
            messages=3,
            grpc_prefix=3 * 5,
            http2_frames=3 * 2 * 9,
            rest=3 * (100 - 5 - 2 * 9),
            estimated=estimated,
            packets=3 * 3454,
            packet_headers=3 * (5_230_000 - 5_000_100),
        ),
    }


def test_the_overhead_is_not_itemized_without_counts_of_messages() -> None:
    down = overhead({"down": {"message": 100, "tcp": 130, "link": 196}}, framing={})["down"]

    assert (down.messages, down.grpc_prefix, down.http2_frames, down.packets) == (0, 0, 0, 0)
    assert (down.rest, down.packet_headers) == (30, 66)
