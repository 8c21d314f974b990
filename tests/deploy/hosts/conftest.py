from collections.abc import Iterator
from pathlib import Path
from subprocess import check_call
from tempfile import TemporaryDirectory

import pytest
from filelock import FileLock
from support.local_hosts import Laptop, new_laptop
from support.ssh_hosts import Bed, ssh_bed
from support.ssh_runs import SIX_DEVICES, run_on_hosts
from support.systems import needs_posix


def pytest_itemcollected(item: pytest.Item) -> None:
    item.add_marker(needs_posix("--hosts"))


@pytest.fixture(scope="session")
def caches(tmp_path_factory: pytest.TempPathFactory, worker_id: str) -> Path:
    """The caches of a laptop and of a host after one run, in the subdirectories of these names."""
    base = tmp_path_factory.getbasetemp()
    shared = (base if worker_id == "master" else base.parent) / "ssh-caches"
    shared.mkdir(exist_ok=True)
    with FileLock(shared / "lock"):
        if not (shared / "host").exists():
            directory = tmp_path_factory.mktemp("first-run")
            with ssh_bed(directory, ["host-a"], cache=shared / "laptop") as bed:
                done = run_on_hosts(bed, SIX_DEVICES)
                assert done.returncode == 0, done.stderr
                (bed["host-a"].home / ".cache").rename(shared / "host")
    return shared


@pytest.fixture
def bed(tmp_path: Path, caches: Path) -> Iterator[Bed]:
    """Overrides the usual bed: the hosts already have the software, which saves ten seconds."""
    with (
        TemporaryDirectory(dir="/tmp") as short_path,
        ssh_bed(tmp_path, cache=caches / "laptop") as bed,
    ):
        bed.laptop.environment["TMPDIR"] = short_path  # the launcher would avoid a long one
        for host in bed.hosts:
            cache = host.home / ".cache"
            check_call(["cp", "--recursive", "--link", caches / "host", cache])
            owner = str(host.home.stat().st_uid)
            check_call(["find", cache, "-type", "d", "-exec", "chown", owner, "{}", "+"])
        yield bed


@pytest.fixture
def laptop(tmp_path: Path) -> Laptop:
    return new_laptop(tmp_path)
