"""The limits on repeated downloads and optional calls, on both sides of each boundary."""

import pytest
from support.simulated_clock import FakeClock

from comlad.errors import MessageError
from comlad_server.network.security.limits import CallLimit, DownloadLimit


@pytest.mark.parametrize(("copies", "must_pause"), [(3.99, False), (4, True)])
def test_a_device_pauses_once_after_four_copies(copies: float, must_pause: bool) -> None:
    limit = DownloadLimit()
    limit.add([0], copies)

    assert not limit.take_excess([1])
    assert limit.take_excess([0, 1]) == must_pause  # a second id does not avoid the pause
    assert not limit.take_excess([0])


def test_a_download_that_continues_after_a_hundred_breaks_never_pauses() -> None:
    limit = DownloadLimit()

    for _ in range(100):
        limit.add([0], 0.03)  # 1% of the model has arrived, and twice as much was lost in flight
        assert not limit.take_excess([0])


def test_each_round_allows_new_downloads() -> None:
    limit = DownloadLimit()
    limit.add([0], 3)
    limit.begin_round()
    limit.add([0], 3)

    assert not limit.take_excess([0])


def exhausted(clock: FakeClock) -> CallLimit:
    limit = CallLimit(clock)
    for _ in range(32):
        limit.count("flooder", "Report")
    clock.now = 0.99
    with pytest.raises(MessageError, match="Report was sent too often"):
        limit.count("flooder", "Report")
    return limit


@pytest.mark.parametrize(
    ("sender", "name", "now"),
    [("honest", "Report", 0.99), ("flooder", "ReportFailure", 0.99), ("flooder", "Report", 1)],
)
def test_a_flood_blocks_only_its_own_calls_for_a_second(sender: str, name: str, now: float) -> None:
    clock = FakeClock()
    limit = exhausted(clock)
    clock.now = now

    limit.count(sender, name)


def test_each_round_allows_new_calls() -> None:
    limit = exhausted(FakeClock())
    limit.begin_round()

    limit.count("flooder", "Report")
