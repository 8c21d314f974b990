"""Marks for the tests that cannot apply to every operating system, and portable paths."""

import ctypes
import os
import stat
import sys
from pathlib import Path

import pytest


def needs_linux(reason: str) -> pytest.MarkDecorator:
    """Skip a test on macOS and Windows. The `reason` names the feature that they lack."""
    return pytest.mark.skipif(sys.platform != "linux", reason=f"needs Linux: {reason}")


def needs_posix(reason: str) -> pytest.MarkDecorator:
    """Skip a test on Windows. The `reason` names the feature that it lacks."""
    return pytest.mark.skipif(os.name != "posix", reason=f"needs Linux or macOS: {reason}")


def fails_under_wine(reason: str) -> pytest.MarkDecorator:
    """Skip a test under Wine, but not on Windows. The `reason` names the difference."""
    is_wine = False
    if sys.platform == "win32":
        is_wine = hasattr(ctypes.windll.ntdll, "wine_get_version")
    return pytest.mark.skipif(is_wine, reason=f"NOT APPLICABLE under Wine: {reason}")


def native(path: str) -> str:
    """Spell a POSIX path as this system does. On Windows, an absolute path needs a drive."""
    drive = "C:" if os.name == "nt" and path.startswith("/") else ""
    return drive + path.replace("/", os.sep)


def has_mode(path: Path, mode: int) -> bool:
    """Return True if a file has these permission bits. Windows has none to compare."""
    actual = stat.S_IMODE(path.stat().st_mode)
    return actual == mode or os.name == "nt"
