"""A pytest plugin that lets parallel workers share the work of compiling the test modules.

In a new checkout, rewriting assertions takes about 40% of the collection time. Workers that collect
in the same order all compile the same module at the same time. If every second worker starts from
the end, each finds half of the modules in pytest's cache.
"""

from collections.abc import Generator

import pytest


def _worker_number(config: pytest.Config) -> int | None:
    """The number of this pytest-xdist worker; None if this process is not a worker."""
    worker = getattr(config, "workerinput", None)
    return None if worker is None else int(worker["workerid"].removeprefix("gw"))


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(
    collector: pytest.Collector,
) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    report = yield
    number = _worker_number(collector.config) or 0
    if number % 2 == 1 and isinstance(collector, pytest.Directory):
        report.result.reverse()
    return report


@pytest.hookimpl(wrapper=True)  # before the hooks that select and reorder tests
def pytest_collection_modifyitems(
    config: pytest.Config, items: list[pytest.Item]
) -> Generator[None, None, None]:
    """All workers must list the tests in the same order."""
    if _worker_number(config) is not None:
        items.sort(key=lambda item: item.path.parts)
    return (yield)
