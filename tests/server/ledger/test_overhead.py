import pytest

from comlad_server.ledger import ByteCount, Direction, Layer, Overhead, overhead

UP = Direction.UP
DOWN = Direction.DOWN


class TestLink:
    def test_is_absent_if_it_was_not_measured(self) -> None:
        byte_count = ByteCount(1)
        byte_count.add_measured(Layer.TCP, (0,), up=100, down=900)

        assert "link" not in byte_count.total().bytes["up"]
        assert "link" not in byte_count.total().devices["up"]

    def test_is_reported_if_it_was_measured(self) -> None:
        byte_count = ByteCount(2)

        byte_count.add_measured(Layer.LINK, (0,), up=100, down=900)
        byte_count.add_measured(Layer.LINK, (1,), up=0, down=0)

        assert byte_count.total().bytes["down"]["link"] == 900
        assert byte_count.total().devices["up"]["link"] == [100, 0]

    def test_stays_if_one_device_was_not_measured(self) -> None:
        byte_count = ByteCount(2)
        byte_count.add_measured(Layer.LINK, (0,), up=100, down=900)
        byte_count.add_measured(Layer.TCP, (1,), up=20, down=0)

        assert byte_count.total().devices["up"]["link"] == [100, 0]

    def test_may_belong_to_no_device(self) -> None:
        byte_count = ByteCount(1)
        byte_count.add_measured(Layer.LINK, (0,), up=100, down=900)

        byte_count.add_measured(Layer.LINK, (), up=42, down=0)

        total = byte_count.total()
        assert total.devices["up"]["link"] == [100]
        assert total.no_device["up"]["link"] == 42
        assert total.bytes["up"]["link"] == 100 + 42

    def test_is_listed_with_the_stream_if_both_have_the_same_devices(self) -> None:
        byte_count = ByteCount(2)
        byte_count.add_message(UP, [(0, 1)], 10)
        byte_count.add_measured(Layer.TCP, (0, 1), up=20, down=0)

        byte_count.add_measured(Layer.LINK, (0, 1), up=100, down=900)

        (stream,) = byte_count.total().streams
        assert stream["up"] == {"payload": 0, "message": 10, "tcp": 20, "link": 100}


class TestOverhead:
    def test_is_absent_without_tcp(self) -> None:
        byte_count = ByteCount(1)
        byte_count.add_message(UP, [(0,)], 10)

        assert overhead(byte_count.total().bytes, byte_count.framing()) == {}

    def test_separates_claimed_retransmissions_from_measured_bytes(self) -> None:
        byte_count = ByteCount(1)
        byte_count.add_message(UP, [(0,)], 500)
        byte_count.add_measured(Layer.TCP, (0,), up=820, down=0)
        byte_count.add_measured(Layer.LINK, (0,), up=886, down=0)

        byte_count.add_retransmitted(300)

        up = overhead(byte_count.total().bytes, byte_count.framing())["up"]
        # TCP has 520 measured and 300 claimed bytes, so the packet headers have 886 - 820. The rest
        # is 520 - 500, minus gRPC's prefix of 5 bytes and a frame header of 9.
        assert byte_count.total().bytes["up"]["tcp"] == 820
        assert (up.retransmitted, up.rest, up.packet_headers) == (300, 6, 66)

    @pytest.mark.parametrize(
        ("size", "frames"), [(0, 1), (2**14 - 5, 1), (2**14 - 4, 2), (2**15 - 5, 2), (2**15 - 4, 3)]
    )
    def test_has_a_prefix_for_each_message_and_a_header_for_each_frame(
        self, size: int, frames: int
    ) -> None:
        byte_count = ByteCount(1)
        byte_count.add_measured(Layer.TCP, (0,), up=size + 100, down=0)

        byte_count.add_message(UP, [(0,)], size)

        up = overhead(byte_count.total().bytes, byte_count.framing())["up"]
        assert up.messages == 1
        # gRPC's prefix is a flag and a 4-byte length. A frame header has 9 bytes (RFC 9113). The
        # server accepts frames of up to 16,384 bytes, including the prefix.
        assert up.grpc_prefix == 5
        assert up.http2_frames == 9 * frames
        assert up.grpc_prefix + up.http2_frames + up.rest == 100
        assert up.packets is None

    def test_adds_up_over_messages(self) -> None:
        total = ByteCount(1)
        for _ in range(3):
            total.add_message(DOWN, [(0,)], 5_000_000)
            total.add_measured(Layer.TCP, (0,), up=0, down=5_000_100)
            total.add_measured(Layer.LINK, (0,), up=0, down=5_230_000)
            total.add_packets(up=0, down=3454)

        # Each of the three messages has a prefix of 5 bytes, and two frames of at most 4 MiB with
        # headers of 9 bytes. That leaves 77 of its 100 extra TCP bytes. Its packet headers have
        # 5,230,000 - 5,000,100 bytes.
        assert overhead(total.total().bytes, total.framing())["down"] == Overhead(
            messages=3,
            grpc_prefix=15,
            http2_frames=54,
            rest=231,
            estimated=["http2_frames", "rest", "packets", "packet_headers"],
            packets=10_362,
            packet_headers=689_700,
        )
