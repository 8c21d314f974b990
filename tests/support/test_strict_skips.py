"""In CI, a missing tool fails a test instead of skipping it."""

import os
import re
import subprocess
import sys
from pathlib import Path

from support.paths import ROOT

TESTS = """
import pytest

@pytest.mark.skipif(True, reason="needs a browser")
def test_marked(): ...

def test_imports():
    pytest.importorskip("no_such_package")

def test_cpu():
    pytest.skip("NOT APPLICABLE: a different CPU")
"""


def test_ci_fails_a_test_whose_tool_is_missing(tmp_path: Path) -> None:
    (tmp_path / "test_tools.py").write_text(TESTS)
    (tmp_path / "test_module.py").write_text(
        "import pytest\npytest.importorskip('no_such_package')"
    )
    options = ["-v", "--disable-plugin-autoload", "-p", "timeout", "-p", "no:cacheprovider"]
    options += [f"--config-file={ROOT / 'pyproject.toml'}", f"--confcutdir={tmp_path}"]
    options.append("--continue-on-collection-errors")
    command = [sys.executable, "-m", "pytest", *options, str(tmp_path)]
    variables = os.environ | {"COMLAD_TEST_STRICT": "1", "PYTEST_ADDOPTS": ""}

    done = subprocess.run(command, env=variables, capture_output=True, text=True, check=False)

    outcomes = re.findall(r"::test_\w+ .*?(ERROR|FAILED|SKIPPED)", done.stdout)
    assert outcomes == ["ERROR", "FAILED", "SKIPPED"]
    assert "ERROR collecting" in done.stdout
