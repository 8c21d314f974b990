"""The measurements behind the table of the papers' methods."""

import sys
from pathlib import Path

import pytest

from benchmarks.bare_loop import bare_costs
from benchmarks.harness import in_new_process
from benchmarks.problems import float32_problem
from benchmarks.round_costs import round_costs

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(sys.platform != "linux", reason="reads the counters of Linux"),
]

PARAMETERS = 1_000_000


def test_counts_the_bytes_of_one_device_in_one_round(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    problem = {"kind": f"{float32_problem.__file__}:Float32Quadratic", "dimension": PARAMETERS}
    tables = {
        "rounds": 12,
        "preset": "com-lad",
        "devices": {"count": 4, "byzantine": 1, "deadline_s": 600.0},
        "attack": {"kind": "sign-flip"},
        "problem": problem,
        "step": {"learning_rate": 0.01},
    }

    costs = round_costs(tables)

    # The download is dense. The upload has 30% of the values, and 0.9 index bits per parameter.
    assert costs.bytes_down == pytest.approx(4 * PARAMETERS, rel=0.01)
    assert costs.bytes_up == pytest.approx((0.3 * 4 + 0.9 / 8) * PARAMETERS, rel=0.01)
    assert min(costs.server.cpu_seconds, costs.device.cpu_seconds) > 0
    assert min(costs.server.peak_bytes, costs.device.peak_bytes) > 4 * PARAMETERS


def test_the_bare_loop_measures_both_sides() -> None:
    size = 5 * 2**20

    costs = in_new_process(bare_costs, size, size, 2, 3)

    assert min(costs.seconds, costs.server.cpu_seconds, costs.device.cpu_seconds) > 0
    assert min(costs.server.peak_bytes, costs.device.peak_bytes) > size
