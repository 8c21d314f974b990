"""Real scripts with accidents, as in the benchmark, are named by the summary."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]


@pytest.mark.long
def test_names_each_broken_site_and_no_healthy_one(tmp_path: Path) -> None:
    log = tmp_path / "runs.jsonl"
    # This seed has five sites with a linear model.
    options = ["--first-seed", "1105", "--seeds", "1", "--log", str(log)]

    subprocess.run([sys.executable, "-m", "bench.broken_sites", *options], cwd=ROOT, check=True)

    runs = [json.loads(line) for line in log.read_text().splitlines()]
    _, _, broken, *_ = runs[0][0]
    named = [{i for i, kind in enumerate(run[1]) if kind not in ("", "ignored")} for run in runs]
    assert named == [set(), {broken}, {broken}, {broken}, {broken}]
