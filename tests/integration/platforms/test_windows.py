"""comlad on Windows, in a virtual environment under Wine."""

import re
from pathlib import Path

import pytest
from support.cluster import run_comlad, summary_in
from support.wine import Windows

pytestmark = [pytest.mark.platforms, pytest.mark.integration]


def accuracies(out: Path) -> dict[str, float]:
    """The final accuracy of each method of a demo."""
    summaries = [summary_in(file.parent) for file in out.glob("runs/*/summary.json")]
    return {summary["experiment"]["name"]: summary["accuracy"] for summary in summaries}


def test_python_runs_in_a_virtual_environment_of_windows(windows: Windows) -> None:
    code = "import sys; print(sys.platform, sys.prefix != sys.base_prefix)"

    assert windows.run("python", "-c", code).split() == ["win32", "True"]


def test_the_demo_gives_the_same_accuracies_as_on_linux(windows: Windows, tmp_path: Path) -> None:
    done = run_comlad("demo", "--rounds=20", "--out=linux", cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    expected = accuracies(tmp_path / "linux")

    windows.run("comlad", "demo", "--rounds=20", "--out=windows", cwd=tmp_path)

    assert len(expected) == 7
    # Different last bits might change the prediction for one of the 359 test samples.
    assert accuracies(tmp_path / "windows") == pytest.approx(expected, abs=1.5 / 359)


@pytest.mark.timeout(0)  # each of those tests has its own limit
def test_the_portability_tests_pass(windows: Windows) -> None:
    options = ["--quiet", "-p", "no:cacheprovider", "-m", ""]

    output = windows.run("python", "-m", "pytest", *options, "tests/integration/portability")

    assert re.search(r"\d+ passed", output), output  # pytest also succeeds if it skips all tests
