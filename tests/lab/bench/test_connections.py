"""A server with one connection per device."""

import sys

import pytest

from bench.connections import measure_run

pytestmark = [pytest.mark.long, pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")]


def test_keeps_no_copy_of_the_model_for_each_connection() -> None:
    *_, kilobytes = measure_run(50, "quadratic", 125_000)

    assert 0 < kilobytes < 600  # the model has 1,000 kB
