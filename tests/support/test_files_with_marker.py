"""CI collects only the files that can have a marker, and must not lose a test in this way."""

import subprocess
from pathlib import Path

import pytest

from support.paths import ROOT
from support.systems import needs_posix

pytestmark = needs_posix("a shell script")


@pytest.fixture
def tests(tmp_path: Path) -> Path:
    directory = tmp_path / "tests"
    directory.mkdir()
    (directory / "test_marked.py").write_text("pytestmark = pytest.mark.rare")
    (directory / "test_other.py").write_text("pytestmark = pytest.mark.common")
    return directory


def files_with(marker: str, tests: Path) -> list[str]:
    script = ROOT / "tests/support/tools/files_with_marker.sh"
    return subprocess.check_output([script, marker], cwd=tests.parent, text=True).split()


def test_lists_the_files_that_name_a_marker(tests: Path) -> None:
    assert files_with("rare", tests) == ["tests/test_marked.py"]
    assert files_with("rare|common", tests) == ["tests/test_marked.py", "tests/test_other.py"]


def test_lists_all_tests_if_a_shared_module_names_the_marker(tests: Path) -> None:
    (tests / "cases.py").write_text("CASE = pytest.param(1, marks=pytest.mark.rare)")

    assert files_with("rare", tests) == ["tests"]
