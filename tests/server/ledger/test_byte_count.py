from copy import deepcopy

import pytest

from comlad_server.ledger import ByteCount, Direction, Layer, MessagePart

UP = Direction.UP
DOWN = Direction.DOWN


def test_starts_with_zeros() -> None:
    byte_count = ByteCount(2)

    assert byte_count.total().bytes == {
        "up": {"payload": 0, "message": 0},
        "down": {"payload": 0, "message": 0},
    }
    assert byte_count.total().streams == []


def test_counts_a_stream_of_one_device_for_that_device() -> None:
    byte_count = ByteCount(4)

    byte_count.add_message(UP, [(3,)], 10)
    byte_count.add_message(UP, [(3,)], 5, parts=[MessagePart(0, 0, 5)])

    assert byte_count.total().devices["up"]["message"] == [0, 0, 0, 15]
    assert byte_count.total().streams == []


def test_counts_a_slot_for_its_device() -> None:
    byte_count = ByteCount(4)

    byte_count.add_message(DOWN, [(3, 1)], 12, parts=[MessagePart(1, 10, 12)])

    assert byte_count.total().devices["down"]["payload"] == [0, 10, 0, 0]


def test_counts_shared_bytes_once_for_the_stream() -> None:
    byte_count = ByteCount(4)

    byte_count.add_message(DOWN, [(3, 1)], 102, parts=[MessagePart(0, 0, 2)])

    # Slot 0 is device 3, which owns 2 of the 102 bytes. The other 100 are shared.
    assert byte_count.total().devices["down"]["message"] == [0, 0, 0, 2]
    assert byte_count.total().streams == [
        {
            "devices": [3, 1],
            "up": {"payload": 0, "message": 0},
            "down": {"payload": 0, "message": 100},
        }
    ]
    assert byte_count.total().bytes["down"]["message"] == 102


def test_counts_more_bytes_than_32_bits_hold() -> None:
    byte_count = ByteCount(1)

    for _ in range(3):
        byte_count.add_message(UP, [(0,)], 2**31)

    assert byte_count.total().bytes["up"]["message"] == 3 * 2**31


# A frame has up to 2**14 bytes on the uplink and 2**22 on the downlink. gRPC's prefix takes 5.
@pytest.mark.parametrize(("direction", "largest"), [(UP, 2**14 - 5), (DOWN, 2**22 - 5)])
@pytest.mark.parametrize(("excess", "frames"), [(0, 1), (1, 2)])
def test_counts_the_frames_on_every_stream(
    direction: Direction, largest: int, excess: int, frames: int
) -> None:
    byte_count = ByteCount(3)

    byte_count.add_message(direction, [(0,), (1,), (2,)], largest + excess)

    framing = byte_count.framing()[direction.name.lower()]
    assert (framing["messages"], framing["frames"]) == (3, 3 * frames)


@pytest.mark.parametrize("stream", [(0,), (0, 1)], ids=["one device", "two devices"])
def test_adds_each_term_to_its_own_layer_and_direction(stream: tuple[int, ...]) -> None:
    byte_count = ByteCount(2)

    for _ in range(2):
        byte_count.add_message(UP, [stream], 50, payload=10, parts=[MessagePart(0, 20, 25)])
        byte_count.add_measured(Layer.TCP, stream, up=100, down=200)
        byte_count.add_retransmitted(7)  # they are part of the 100 TCP bytes
        byte_count.add_measured(Layer.LINK, stream, up=300, down=400)
        byte_count.add_packets(up=3, down=4)

    assert byte_count.total().bytes == {
        "up": {"payload": 2 * (10 + 20), "message": 100, "tcp": 200, "link": 600},
        "down": {"payload": 0, "message": 0, "tcp": 400, "link": 800},
    }
    assert byte_count.framing() == {
        "up": {"messages": 2, "frames": 2, "packets": 6, "retransmitted": 14},
        "down": {"messages": 0, "frames": 0, "packets": 8},
    }


class TestTcp:
    def test_is_absent_if_it_was_not_measured(self) -> None:
        assert "tcp" not in ByteCount(1).total().bytes["up"]
        assert "tcp" not in ByteCount(1).total().devices["up"]

    def test_is_reported_if_it_was_measured(self) -> None:
        byte_count = ByteCount(2)

        byte_count.add_measured(Layer.TCP, (0,), up=100, down=900)
        byte_count.add_measured(Layer.TCP, (1,), up=0, down=0)

        assert byte_count.total().bytes["up"]["tcp"] == 100
        assert byte_count.total().devices["down"]["tcp"] == [900, 0]

    def test_is_not_split_by_device_on_a_shared_connection(self) -> None:
        byte_count = ByteCount(3)

        byte_count.add_measured(Layer.TCP, (0,), up=100, down=900)
        byte_count.add_measured(Layer.TCP, (1, 2), up=10, down=90)

        assert byte_count.total().bytes["up"]["tcp"] == 110
        assert byte_count.total().devices["up"]["tcp"] == [100, 0, 0]
        assert byte_count.total().streams[0]["down"] == {"payload": 0, "message": 0, "tcp": 90}


def test_does_not_change_an_earlier_table() -> None:
    byte_count = ByteCount(3)
    byte_count.add_message(UP, [(0, 2)], 9)
    table = byte_count.accounts()
    before = deepcopy(table)

    byte_count.add_message(UP, [(0, 2)], 9)

    assert table == before
