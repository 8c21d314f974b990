"""Marks for the tests that cannot apply to every operating system."""

import os
import sys

import pytest


def needs_linux(reason: str) -> pytest.MarkDecorator:
    """Skip a test on macOS and Windows. The `reason` names the feature that they lack."""
    return pytest.mark.skipif(sys.platform != "linux", reason=f"needs Linux: {reason}")


def needs_posix(reason: str) -> pytest.MarkDecorator:
    """Skip a test on Windows. The `reason` names the feature that it lacks."""
    return pytest.mark.skipif(os.name != "posix", reason=f"needs Linux or macOS: {reason}")
