"""A pytest plugin that shows progress in whole lines, so that several runs can share a terminal."""

import time
from collections.abc import Generator
from pathlib import Path

import pytest

_INTERVAL_S = 10


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(_Progress(config))


class _Progress:
    def __init__(self, config: pytest.Config) -> None:
        self._config = config
        self._finished = 0
        self._shown_at = time.monotonic()

    @pytest.hookimpl(wrapper=True)
    def pytest_report_teststatus(self) -> Generator[None, tuple[str, ...], tuple[str, ...]]:
        """Omit the dot of each test."""
        category, _, _ = yield
        return category, "", ""

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> Generator[None, object, object]:
        result = yield
        self._finished += 1

        total = item.session.testscollected
        if self._finished == total or time.monotonic() - self._shown_at >= _INTERVAL_S:
            self._shown_at = time.monotonic()
            part = Path(self._config.args[0]).name
            line = f"{part:<12} {self._finished:>5,} of {total:>5,} tests"
            if item.session.testsfailed:
                line += f", {item.session.testsfailed} failed"
            self._config.get_terminal_writer().write(f"{line}\n", flush=True)
        return result
