"""A server with one connection per device."""

import sys

import pytest

from benchmarks.connections import max_devices, measure_run, measure_single_events
from comlad.errors import ConfigError

pytestmark = [pytest.mark.long, pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")]


def test_keeps_no_copy_of_the_model_for_each_connection() -> None:
    *_, kilobytes = measure_run(50, "quadratic", 125_000)

    assert 0 < kilobytes < 600  # the model has 1,000 kB


def test_measures_single_events_with_shared_connections() -> None:
    reconnect_ms, early_ms, last_ms = measure_single_events(100)

    assert min(reconnect_ms, early_ms, last_ms) > 0


@pytest.mark.parametrize(("files", "devices"), [(8192, 2400), (20_000, 8300), (2**15, 10_000)])
def test_leaves_the_server_its_spare_connections(files: int, devices: int) -> None:
    # A connection needs two files, and the server wants 1,536 more connections than devices.
    assert max_devices(files) == devices


def test_refuses_a_limit_that_is_too_low_for_the_small_run() -> None:
    with pytest.raises(ConfigError, match="ulimit -n 8192"):
        max_devices(4096)
