import errno
from pathlib import Path
from unittest.mock import Mock

import pytest
from support.notices import codes
from support.refusals import refusing

from comlad.errors import Notice
from comlad.system.resources import available_memory, disk_warnings, is_in_memory, memory_warnings

MB = 10**6
VERSION_2 = {
    "proc/self/cgroup": "0::/job/step\n",
    "sys/fs/cgroup/job/step/memory.max": "max\n",
    "sys/fs/cgroup/job/memory.max": "1000\n",
    "sys/fs/cgroup/job/memory.current": "700\n",
    "sys/fs/cgroup/job/memory.stat": "anon 500\nactive_file 50\ninactive_file 150\n",
}
# In a container, the group's own directory is mounted in place of the whole hierarchy.
VERSION_1 = {
    "proc/self/cgroup": "5:cpu:/docker/a\n4:memory:/docker/a\n",
    "sys/fs/cgroup/memory/memory.limit_in_bytes": "1000\n",
    "sys/fs/cgroup/memory/memory.usage_in_bytes": "700\n",
    "sys/fs/cgroup/memory/memory.stat": "total_inactive_file 200\n",
}


@pytest.mark.parametrize("files", [VERSION_1, VERSION_2])
def test_respects_the_limit_of_a_cgroup(files: dict[str, str], tmp_path: Path) -> None:
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)

    assert available_memory(tmp_path) == 500


def test_warns_only_about_needs_that_do_not_fit(tmp_path: Path) -> None:
    directory = tmp_path / "not" / "yet"

    [memory] = memory_warnings("the server", 10**18, fix="buy more")
    [disk] = disk_warnings("the server", 10**18, directory, fix="buy more")

    assert codes([memory, disk]) == ["low-memory", "low-disk-space"]
    assert "1,000,000,000.0 GB" in memory.text
    assert str(directory) in disk.text
    assert memory_warnings("the server", 1, fix="") == []
    assert disk_warnings("the server", 1, directory, fix="") == []


@pytest.fixture
def tmpfs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A tmpfs with a disk mounted at disk/, on a machine with 5 MB of available memory."""
    directory = tmp_path.resolve() / "tmpfs"
    directory.mkdir()
    mounts = [
        Mock(mountpoint=directory.anchor, fstype="ext4"),
        Mock(mountpoint=str(directory), fstype="tmpfs"),
        Mock(mountpoint=str(directory / "disk"), fstype="xfs"),
    ]
    monkeypatch.setattr("psutil.disk_partitions", Mock(return_value=mounts))
    monkeypatch.setattr("comlad.system.resources.available_memory", lambda: 5 * MB)
    return directory


def warnings_with_files_in(directory: Path) -> list[Notice]:
    return memory_warnings("a site", 4 * MB, fix="buy more", directory=directory, disk=2 * MB)


def test_counts_files_in_a_tmpfs_as_memory(tmpfs: Path) -> None:
    [warning] = warnings_with_files_in(tmpfs / "not" / "yet")

    assert warning.code == "low-memory"
    assert "6 MB of memory, including 2 MB for its files" in warning.text
    assert "move this directory to a disk" in warning.text


@pytest.mark.parametrize("name", ["tmpfs/disk/state", "tmpfs-2", "tmpfs/../state"])
def test_does_not_count_files_on_a_disk_as_memory(name: str, tmpfs: Path) -> None:
    assert warnings_with_files_in(tmpfs.parent / name) == []


def test_a_resumed_run_reuses_the_memory_of_its_files(tmpfs: Path) -> None:
    (tmpfs / "state.npy").write_bytes(bytes(MB))

    assert warnings_with_files_in(tmpfs) == []


def test_does_not_warn_about_sizes_that_the_system_hides(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("psutil.virtual_memory", refusing(errno.ENOENT))
    monkeypatch.setattr("comlad.system.resources._cgroup_headrooms", lambda _: [])
    monkeypatch.setattr("shutil.disk_usage", lambda _: Mock(total=0, free=0))
    monkeypatch.setattr("psutil.disk_partitions", refusing(errno.ENOENT))

    assert available_memory() is None
    assert not is_in_memory(tmp_path)
    assert memory_warnings("the server", 10**18, fix="") == []
    assert disk_warnings("the server", 10**18, tmp_path, fix="") == []
