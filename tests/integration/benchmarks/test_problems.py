import subprocess
import sys
from pathlib import Path

import pytest
from support.paths import ROOT

LOAD = """
import sys, comlad
tables = {"rounds": 1, "devices": {"count": 1}, "step": {"learning_rate": 0.1}}
comlad.run(tables, {"problem.kind": sys.argv[1]}, progress=False)
"""


@pytest.mark.parametrize(
    "problem", ["slow_problem.py:SlowProblem", "float32_problem.py:Float32Quadratic"]
)
def test_loads_even_if_a_different_package_is_named_benchmarks(
    problem: str, tmp_path: Path
) -> None:
    # Opacus 1.6 installs such a package.
    (tmp_path / "benchmarks").mkdir()
    (tmp_path / "benchmarks/__init__.py").touch()

    process = subprocess.run(
        [sys.executable, "-c", LOAD, f"{ROOT}/benchmarks/problems/{problem}"],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        check=False,
    )

    assert process.returncode == 0, process.stderr
