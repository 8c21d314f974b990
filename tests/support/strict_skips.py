"""A pytest plugin that turns skips into failures if COMLAD_TEST_STRICT=1, as .ci/run sets it.

Otherwise a stage would pass without testing anything on a machine that lacks its tools.
"""

import os
from collections.abc import Generator

import pytest

# Starts the reason for a skip that no installation could prevent, such as the wrong CPU type.
_NOT_APPLICABLE = "NOT APPLICABLE"


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    is_strict = os.environ.get("COMLAD_TEST_STRICT") == "1"
    if is_strict and report.skipped and isinstance(report.longrepr, tuple):
        _, _, message = report.longrepr
        reason = message.removeprefix("Skipped: ")
        if not reason.startswith(_NOT_APPLICABLE):
            report.outcome = "failed"
            report.longrepr = f"{reason}\nCI does not skip tests; install what this test needs."
    return report
