"""Settings and fixtures of all tests."""

import gc
import os
import signal
import sys
from collections import Counter
from collections.abc import Iterator
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING
from unittest.mock import Mock

import pytest
from support.cached_lookups import (
    cache_dataclass_methods,
    cache_entry_points,
    cache_thread_pool_search,
)
from threadpoolctl import threadpool_limits

if TYPE_CHECKING:
    from support.simulated_clock import FakeClock
    from support.ssh_hosts import Bed

# For the processes that tests start, which share few cores.
os.environ.update(OPENBLAS_NUM_THREADS="1", OMP_NUM_THREADS="1", PYTHONUNBUFFERED="1")
# Devices must not write to the home directory, or find the datasets of earlier tests.
os.environ["COMLAD_CACHE"] = "none"
# Otherwise each process would compile comlad again, which doubles the time it needs to start, and
# pytest all tests, which takes 7 s of each worker.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False
# A shell's & and nohup ignore these signals, and the processes that tests start would inherit that.
signal.signal(signal.SIGINT, signal.default_int_handler)
if sys.platform != "win32":
    signal.signal(signal.SIGHUP, signal.SIG_DFL)

_NEEDS_TORCH = "NOT TESTED: neural networks. make torch-test installs PyTorch and peft"
# The number of reasons for skips that the summary lists.
_SKIP_REASONS = 5


def pytest_collection() -> None:
    """Pause the garbage collector: modules and tests are many objects, and no garbage."""
    gc.disable()


def pytest_collection_finish() -> None:
    gc.freeze()
    gc.set_threshold(20_000)  # the default of 700 allocations scans the same objects very often
    gc.enable()


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Run the slow tests first, so that the workers end at about the same time."""
    items.sort(key=lambda item: item.get_closest_marker("integration") is None)


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Skip tests that need PyTorch where it is missing."""
    if item.get_closest_marker("torch") and not all(map(find_spec, ("torch", "peft"))):
        pytest.skip(_NEEDS_TORCH)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Give the most common reasons for skips, one line each, unless -rs lists every skip."""
    if terminalreporter.hasopt("s"):
        return

    counts = Counter[str]()
    for report in terminalreporter.stats.get("skipped", ()):
        _, _, message = report.longrepr
        reason = message.removeprefix("Skipped: ")
        counts[_NEEDS_TORCH if reason.startswith("could not import 'torch'") else reason] += 1

    for reason, count in counts.most_common(_SKIP_REASONS):
        terminalreporter.line(f"{count:5} skipped: {reason}")
    if len(counts) > _SKIP_REASONS:
        terminalreporter.line("To list all skipped tests, set PYTEST_ADDOPTS=-rs.")


@pytest.fixture(scope="session", autouse=True)
def process_settings() -> Iterator[None]:
    """One fixture without arguments, because pytest resolves each of them again for every test."""
    with (
        threadpool_limits(1),  # the thread count affects rounding, and tests compare bits
        TemporaryDirectory(ignore_cleanup_errors=True) as state_directory,
        pytest.MonkeyPatch.context() as patch,
    ):
        # Devices must not save their states in the user's home directory.
        patch.setenv("XDG_STATE_HOME", state_directory)
        # Do not wait for the disk. `support.disk` tests the order of the flushes.
        patch.setattr(os, "fsync", os.fstat)  # still fails for a closed file

        cache_thread_pool_search(patch)
        cache_entry_points(patch)
        cache_dataclass_methods(patch)
        yield


@pytest.fixture(scope="session")
def keys(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The directory of `comlad keys` for devices 0 to 9; read only."""
    from comlad_deploy.keys.authority import make_keys

    directory = tmp_path_factory.mktemp("keys")
    make_keys(directory, 10)
    return directory


@pytest.fixture
def limit_clock(monkeypatch: pytest.MonkeyPatch) -> FakeClock:
    """The clock of the limits on joins and calls, for each server that starts in this process."""
    from support.simulated_clock import FakeClock

    from comlad_server.network.connections.assembly import Connections

    clock = FakeClock()
    with_clock = partial(Connections, limit_clock=clock)
    monkeypatch.setattr("comlad_server.network.training_run.Connections", with_clock)
    return clock


@pytest.fixture
def no_figures(monkeypatch: pytest.MonkeyPatch) -> None:
    """Write the reports of studies without figures, which take longer than small runs."""
    monkeypatch.setattr("comlad_cli.study.report.StudyReport.figure", Mock())


@pytest.fixture(scope="session")
def ssh_caches(tmp_path_factory: pytest.TempPathFactory, worker_id: str) -> Path:
    """The caches of a laptop and of a host after one run, in the subdirectories of these names."""
    from support.ssh_runs import fill_caches

    base = tmp_path_factory.getbasetemp()
    caches = (base if worker_id == "master" else base.parent) / "ssh-caches"
    fill_caches(caches, scratch=tmp_path_factory.mktemp("first-run"))
    return caches


@pytest.fixture
def one_host(tmp_path: Path, ssh_caches: Path) -> Iterator[Bed]:
    """A laptop and an SSH host that has the software. Each further host costs 5 s per run."""
    from support.ssh_runs import installed_bed

    with installed_bed(tmp_path / "bed", ssh_caches, host_count=1) as bed:
        yield bed


@pytest.fixture
def two_hosts(tmp_path: Path, ssh_caches: Path) -> Iterator[Bed]:
    """Like `one_host`, with host-a and host-b."""
    from support.ssh_runs import installed_bed

    with installed_bed(tmp_path / "bed", ssh_caches, host_count=2) as bed:
        yield bed


@pytest.fixture
def bed(tmp_path: Path, ssh_caches: Path) -> Iterator[Bed]:
    """Like `one_host`, with host-a to host-c."""
    from support.ssh_runs import installed_bed

    with installed_bed(tmp_path / "bed", ssh_caches, host_count=3) as bed:
        yield bed


@pytest.fixture
def four_hosts(tmp_path: Path, ssh_caches: Path) -> Iterator[Bed]:
    """Like `one_host`, with the hosts of the documentation's commands."""
    from support.ssh_runs import installed_bed

    with installed_bed(tmp_path / "bed", ssh_caches, host_count=4) as bed:
        yield bed
