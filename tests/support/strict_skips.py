"""A pytest plugin that turns skips into failures if COMLAD_TEST_STRICT=1, as .ci/run sets it.

Otherwise a stage would pass without testing anything on a machine that lacks its tools.
"""

import os
import re
from collections.abc import Generator

import pytest

# Starts the reason for a skip that no installation could prevent, such as the wrong CPU type.
_NOT_APPLICABLE = "NOT APPLICABLE"
# Every stage collects the modules that import these frameworks, but only their own stages run them.
# Such a stage still fails without its framework, because it then has failed tests or no tests.
_FRAMEWORKS = re.compile("'torch'|Flower|NVFlare")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    _fail_if_skipped(report)
    return report


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report() -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    report = yield
    if not _FRAMEWORKS.search(str(report.longrepr)):
        _fail_if_skipped(report)
    return report


def _fail_if_skipped(report: pytest.TestReport | pytest.CollectReport) -> None:
    is_strict = os.environ.get("COMLAD_TEST_STRICT") == "1"
    if is_strict and report.skipped and isinstance(report.longrepr, tuple):
        _, _, message = report.longrepr
        reason = message.removeprefix("Skipped: ")
        if not reason.startswith(_NOT_APPLICABLE):
            report.outcome = "failed"
            report.longrepr = f"{reason}\nCI does not skip tests; install what this test needs."
