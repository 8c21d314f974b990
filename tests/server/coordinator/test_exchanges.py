"""The time that transfers and computation earn a process."""

import math

import pytest

from comlad_server.coordinator._exchanges import Progress
from comlad_server.coordinator.events import Transfer


def measured(*byte_counts: int, sharing_count: int = 1, max_bytes: int = 10**6) -> Progress:
    """A process that began at time 0, whose byte count is measured each second from 50 s on."""
    progress = Progress(now=0.0, min_rate=100.0)
    for second, total_bytes in enumerate(byte_counts, start=50):
        progress.credit_transfer(Transfer(total_bytes, max_bytes), second, sharing_count)
    return progress


@pytest.mark.parametrize(
    ("byte_counts", "sharing_count", "expires_at", "transferred_at"),
    [
        ((700,), 1, 60, None),  # these bytes may belong to an earlier round
        ((700, 700), 1, 60, None),
        ((700, 701), 1, 60.01, None),
        ((700, 799), 1, 60.99, None),
        ((700, 800), 1, 61, 51),
        ((700, 725), 4, 61, 51),
        ((700, 710), 4, 60.4, None),
        ((700, 0, 200), 1, 62, 52),  # a new stream counts from zero
    ],
)
def test_credits_the_growth_of_a_byte_count(
    byte_counts: tuple[int, ...],
    sharing_count: int,
    expires_at: float,
    transferred_at: float | None,
) -> None:
    progress = measured(*byte_counts, sharing_count=sharing_count)

    # The timeout starts at 60 s. Every 100 new bytes add `sharing_count` seconds.
    assert progress.times_out_at(math.inf) == pytest.approx(expires_at)
    assert progress.transferred_at == transferred_at


def test_credits_no_more_bytes_than_the_exchange_needs() -> None:
    progress = measured(0, 200, 400, 600, max_bytes=300)

    # 300 bytes add 3 s to the initial 60 s. The third measurement, at 52 s, reaches that limit.
    assert (progress.times_out_at(math.inf), progress.transferred_at) == (63, 52)


@pytest.mark.parametrize(("median_s", "expires_at"), [(math.inf, 110), (5, 110), (2, 80), (0, 60)])
def test_credits_computation_up_to_ten_times_the_median(median_s: float, expires_at: float) -> None:
    progress = Progress(now=0.0, min_rate=100.0)

    progress.credit_computation(20.0)
    progress.credit_computation(50.0)

    # The last claim adds 50 s to the initial 60 s, but at most ten times the median.
    assert progress.times_out_at(median_s) == expires_at
