import pytest

from comlad.wire import ByteCount, Direction, Layer, Traffic
from comlad.wire._byte_counts import overhead

UP = Direction.UP
DOWN = Direction.DOWN


class TestLink:
    def test_is_absent_if_it_was_not_measured(self) -> None:
        byte_count = ByteCount(1)
        byte_count.add_tcp((0,), (100, 900))

        assert "link" not in byte_count.totals()["up"]
        assert "link" not in byte_count.by_device()["up"]

    def test_is_reported_if_it_was_measured(self) -> None:
        byte_count = ByteCount(2)

        byte_count.add_link((0,), Traffic(100, 900, 2, 3))
        byte_count.add_link((1,), Traffic(0, 0, 0, 0))

        assert byte_count.totals()["down"]["link"] == 900
        assert byte_count.by_device()["up"]["link"] == [100, 0]

    def test_is_absent_if_one_device_was_not_measured(self) -> None:
        total = ByteCount(2)
        total.add_link((0,), Traffic(100, 900, 2, 3))
        total.add_link((1,), None)

        assert "link" not in total.totals()["up"]

    def test_belongs_to_all_devices_of_an_interface(self) -> None:
        byte_count = ByteCount(3)
        for device in range(3):
            byte_count.add(UP, Layer.MESSAGE, (device,), 10)
            byte_count.add_tcp((device,), (20, 0))

        byte_count.add_link((0, 1, 2), Traffic(100, 900, 2, 3))

        assert byte_count.totals()["up"] == {"payload": 0, "message": 30, "tcp": 60, "link": 100}
        assert byte_count.by_device()["up"].keys() == {"payload", "message", "tcp"}
        assert byte_count.by_stream() == [
            {"devices": [0, 1, 2], "up": {"link": 100}, "down": {"link": 900}}
        ]

    def test_is_listed_with_the_stream_if_both_have_the_same_devices(self) -> None:
        byte_count = ByteCount(2)
        byte_count.add(UP, Layer.MESSAGE, (0, 1), 10)
        byte_count.add_tcp((0, 1), (20, 0))

        byte_count.add_link((0, 1), Traffic(100, 900, 2, 3))

        (stream,) = byte_count.by_stream()
        assert stream["up"] == {"payload": 0, "message": 10, "tcp": 20, "link": 100}


class TestOverhead:
    def test_is_absent_without_tcp(self) -> None:
        byte_count = ByteCount(1)
        byte_count.add_message(UP, [(0,)], 10)

        assert overhead(byte_count.totals(), byte_count.framing()) == {}

    def test_separates_claimed_retransmissions_from_measured_bytes(self) -> None:
        byte_count = ByteCount(1)
        byte_count.add_message(UP, [(0,)], 500)
        byte_count.add_tcp((0,), (520, 0))
        byte_count.add_link((0,), Traffic(886, 0, 1, 0))

        byte_count.add_retransmitted((0,), 300)

        up = overhead(byte_count.totals(), byte_count.framing())["up"]
        # TCP has 520 measured and 300 claimed bytes, so the packet headers have 886 - 820. The rest
        # is 520 - 500, minus gRPC's prefix of 5 bytes and a frame header of 9.
        assert byte_count.totals()["up"]["tcp"] == 820
        assert (up["retransmitted"], up["rest"], up["packet_headers"]) == (300, 6, 66)

    @pytest.mark.parametrize(
        ("size", "frames"), [(0, 1), (2**14 - 5, 1), (2**14 - 4, 2), (2**15 - 5, 2), (2**15 - 4, 3)]
    )
    def test_has_a_prefix_for_each_message_and_a_header_for_each_frame(
        self, size: int, frames: int
    ) -> None:
        byte_count = ByteCount(1)
        byte_count.add_tcp((0,), (size + 100, 0))

        byte_count.add_message(UP, [(0,)], size)

        up = overhead(byte_count.totals(), byte_count.framing())["up"]
        assert up["messages"] == 1
        # gRPC's prefix is a flag and a 4-byte length. A frame header has 9 bytes (RFC 9113). The
        # server accepts frames of up to 16,384 bytes, including the prefix.
        assert up["grpc_prefix"] == 5
        assert up["http2_frames"] == 9 * frames
        assert up["grpc_prefix"] + up["http2_frames"] + up["rest"] == 100
        assert "packets" not in up

    def test_adds_up_over_messages(self) -> None:
        total = ByteCount(1)
        for _ in range(3):
            total.add_message(DOWN, [(0,)], 5_000_000)
            total.add_tcp((0,), (0, 5_000_100))
            total.add_link((0,), Traffic(0, 5_230_000, 0, 3454))

        # Each of the three messages has a prefix of 5 bytes, and two frames of at most 4 MiB with
        # headers of 9 bytes. That leaves 77 of its 100 extra TCP bytes. Its packet headers have
        # 5,230,000 - 5,000,100 bytes.
        assert overhead(total.totals(), total.framing())["down"] == {
            "messages": 3,
            "grpc_prefix": 15,
            "http2_frames": 54,
            "rest": 231,
            "estimated": ["http2_frames", "rest", "packets", "packet_headers"],
            "packets": 10_362,
            "packet_headers": 689_700,
        }
