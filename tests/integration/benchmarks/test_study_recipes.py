"""The Makefile's rule for the studies."""

import re
import shutil
import subprocess
from pathlib import Path

import pytest
from support.paths import ROOT
from support.systems import needs_posix

MAKEFILE = (ROOT / "Makefile").read_text("utf-8")
RECIPES = sorted(ROOT.glob("studies/*/run.sh"))

pytestmark = [
    pytest.mark.skipif(not shutil.which("make"), reason="needs make"),
    needs_posix("the Makefile is written for sh"),
]


def make(*arguments: str, directory: Path = ROOT) -> subprocess.CompletedProcess[str]:
    command = ["make", "--no-print-directory", "--file", str(ROOT / "Makefile"), *arguments]
    return subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False)


def test_an_unknown_study_fails_and_lists_the_valid_ones() -> None:
    done = make("results-nothing")

    assert done.returncode != 0
    assert re.findall(r"make results-(\S+)", done.stdout) == [each.parent.name for each in RECIPES]


def test_runs_a_recipe_after_installing_its_environment(tmp_path: Path) -> None:
    recipe = tmp_path / "studies/new/run.sh"
    recipe.parent.mkdir(parents=True)
    recipe.write_text("# Duration: none\n# Environment: torch\necho computed\n")

    done = make("results-new", "MAKE=echo", directory=tmp_path)

    assert done.returncode == 0
    assert re.search(r"\.venv/\.torch\n.*\ncomputed\n", done.stdout)


def test_every_recipe_names_its_duration_and_an_existing_environment() -> None:
    for recipe in RECIPES:
        header = dict(re.findall(r"(?m)^# (\w+): (.+)", recipe.read_text("utf-8")))
        assert "Duration" in header, recipe
        assert f"\n$(VENV)/.{header['Environment']}:" in MAKEFILE, recipe
