"""The Python installations of the other platforms; see install.sh."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from support.paths import ROOT
from support.wine import Windows


def installation(name: str) -> Path:
    directory = ROOT / f".venv-{name}"
    if not (directory / "python").exists():
        pytest.skip(f"NOT TESTED: Python for {name}. .ci/run release installs it")
    return directory


@pytest.fixture(scope="module")
def arm_python() -> Path:
    return installation("arm64") / "python"


@pytest.fixture(scope="module")
def windows() -> Iterator[Windows]:
    """A Windows PC, which is switched off after the tests of a module."""
    machine = Windows(installation("windows"))
    yield machine
    machine.switch_off()
