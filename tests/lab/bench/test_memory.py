"""The memory estimates agree with the peaks that lab/studies/large-models publishes."""

import re
from pathlib import Path

import pytest

from bench.memory import JOBS, estimate

REPORT = (Path(__file__).parents[3] / "lab/studies/large-models/README.md").read_text()


@pytest.mark.parametrize(
    "job", [pytest.param(job, marks=pytest.mark.torch) if job == "adamw" else job for job in JOBS]
)
def test_estimates_are_within_a_quarter_of_the_measured_peaks(job: str) -> None:
    [row] = re.findall(rf"^\| {job} \|.*", REPORT, re.MULTILINE)
    cells = re.findall(r"([\d.]+) \(([\d.]+)\)", row)

    estimates = estimate(JOBS[job], millions=17)

    for estimated, (peak, published) in zip(estimates, cells, strict=True):
        assert f"{estimated:.1f}" == published
        assert 0.75 * float(peak) <= estimated <= 1.25 * float(peak)
