"""Runs on a Linux system whose Python, kernel, sandbox or file system lacks an optional feature."""

import errno
import mmap
import os
import socket
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
from support.cluster import SMALL, comlad, run_comlad, running, summary_in, write_experiment_file
from support.loopback import loopback_server
from support.refusals import refusing
from support.scripts import training_script
from support.system_hosts import unshared

from comlad import run, save_initial, study
from comlad.arrays import lazy, memory
from comlad.errors import ConfigError
from comlad.problems.model_files import write_network
from comlad.system import programs, tcp, watchdog
from comlad.system.files import replacing, write_key_file
from comlad.system.threads import usable_cores
from comlad_deploy.namespaces import check_requirements
from comlad_deploy.server_process import _link_or_copy

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the features are those of Linux")

EXPERIMENT = SMALL | {"rounds": 2, "devices": SMALL["devices"] | {"count": 1}}
# Python defines these constants only if the C headers of its build have them.
OPTIONAL_CONSTANTS = [
    name for name in vars(socket) if name.startswith("TCP_") and name != "TCP_NODELAY"
] + ["SO_PROTOCOL"]

Removal = Callable[[pytest.MonkeyPatch], object]


def refused(number: int, *targets: str) -> Removal:
    return lambda patch: [patch.setattr(target, refusing(number)) for target in targets]


def remove_constants(patch: pytest.MonkeyPatch) -> None:
    for name in OPTIONAL_CONSTANTS:
        patch.delattr(socket, name)


def tcp_info(change: Callable[[bytes], bytes]) -> Removal:
    """A kernel whose struct tcp_info differs from that of a recent Linux."""
    original = socket.socket.getsockopt

    def getsockopt(connection: socket.socket, *arguments: Any) -> object:
        value = original(connection, *arguments)
        return change(value) if isinstance(value, bytes) else value

    return lambda patch: patch.setattr(socket.socket, "getsockopt", getsockopt)


# Maps each missing feature to its removal, and to whether TCP bytes can still be counted.
FEATURES: dict[str, tuple[Removal, bool]] = {
    "socket constants": (remove_constants, True),
    "setsockopt": (refused(errno.ENOPROTOOPT, "socket.socket.setsockopt"), True),
    "getsockopt": (refused(errno.ENOPROTOOPT, "socket.socket.getsockopt"), False),
    "recent tcp_info": (tcp_info(lambda info: info[:104]), False),
    "counters in tcp_info": (tcp_info(lambda info: info[:104].ljust(len(info), b"\0")), False),
    "locks": (refused(errno.ENOLCK, "fcntl.flock", "fcntl.fcntl"), True),
    "fsync and hard links": (refused(errno.EINVAL, "os.fsync", "os.link"), True),
    "interface counters": (refused(errno.ENOENT, "psutil.net_io_counters"), True),
    "interface addresses": (refused(errno.EAFNOSUPPORT, "psutil.net_if_addrs"), True),
}


@pytest.fixture
def distant_peers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Treat loopback connections like those to distant hosts, which are tuned."""
    monkeypatch.setattr(tcp, "_LAN_RTT_US", 0)
    monkeypatch.setattr(tcp.TcpCounter, "is_remote", property(bool, lambda *_: None), raising=False)
    monkeypatch.setattr("comlad_server.network.socket_counters.traffic_counter._MAX_SETTLE_S", 0.0)


@pytest.mark.usefixtures("distant_peers")
@pytest.mark.parametrize("feature", FEATURES)
def test_trains_over_grpc_without(
    feature: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    remove, counts_tcp = FEATURES[feature]
    remove(monkeypatch)

    with loopback_server(EXPERIMENT, tmp_path, count_link=True) as server, server.devices([0]):
        summary = server.finish()

    assert summary["rounds"] == 2
    assert (server.out / "model.npy").exists()
    for layers in summary["bytes"].values():
        assert layers["message"] > 0
        assert layers.get("link") is None
        assert layers["tcp"] > 0 if counts_tcp else layers.get("tcp") is None


@pytest.mark.long
@pytest.mark.integration
def test_trains_on_an_emulated_link_without_the_socket_constants(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    try:
        check_requirements()
    except ConfigError as error:
        pytest.skip(f"NOT TESTED HERE: {error}")
    removal = f"import socket\nfor name in {OPTIONAL_CONSTANTS}: delattr(socket, name)"
    (tmp_path / "sitecustomize.py").write_text(removal)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    file = write_experiment_file(tmp_path, EXPERIMENT | {"network": {"profile": "cable"}})

    result = run_comlad("run", file, "--out", tmp_path / "out")

    assert result.returncode == 0, result.stderr
    assert summary_in(tmp_path / "out")["bytes"]["up"]["tcp"] > 0


@pytest.mark.long
@pytest.mark.integration
def test_trains_without_proc_and_sys(tmp_path: Path) -> None:
    sandbox = unshared("mount -t tmpfs none /proc; mount -t tmpfs none /sys", "sh")
    file = write_experiment_file(tmp_path, EXPERIMENT)

    with running([*sandbox, *comlad("run", file, "--out", tmp_path / "out")]) as process:
        assert process.wait() == 0


@pytest.mark.long
@pytest.mark.integration
def test_a_script_joins_if_tmpdir_is_too_long_for_a_unix_socket(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(
        "multiprocessing.connection.arbitrary_address", lambda _: str(tmp_path / ("x" * 110))
    )
    save_initial(training_script.new_model(), "initial.safetensors")
    tables = {
        "rounds": 2,
        "preset": "fedavg",
        "devices": {"count": 1, "command": ["python", training_script.__file__]},
        "problem": {"kind": "script", "initial": "initial.safetensors"},
    }

    assert run(tables, engine="inprocess", progress=False).summary["rounds"] == 2


@pytest.mark.long
def test_a_study_runs_without_semaphores(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("multiprocessing.synchronize.SemLock.__init__", refusing(errno.ENOSYS))

    study({"experiment": EXPERIMENT}, seeds=2, jobs=2, out=tmp_path, progress=False)

    results = (tmp_path / "results.json").read_text("utf-8")
    assert results.count('"failure": null') == 2


def test_uses_all_cores_without_an_affinity(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", refusing(errno.EPERM))

    assert len(usable_cores()) == os.cpu_count()


def test_finds_no_processes_without_proc(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("psutil.pids", refusing(errno.ENOENT))
    monkeypatch.setattr("psutil.Process.children", refusing(errno.ENOENT))

    programs.kill_family(os.getpid())
    assert watchdog.marked_processes("MARKER") == set()


def test_writes_files_without_permission_bits(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "model.safetensors").touch()
    monkeypatch.setattr(os, "chmod", refusing(errno.EPERM))

    write_key_file(tmp_path / "key.pem", b"key")
    write_network(tmp_path, Mock(), np.zeros(1), mode_of=tmp_path / "key.pem")

    assert (tmp_path / "key.pem").read_bytes() == b"key"


@pytest.mark.parametrize("number", [errno.EIO, errno.ENOSPC])
def test_still_reports_a_failing_disk(
    number: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "fsync", refusing(number))

    with pytest.raises(OSError, match=os.strerror(number)), replacing(tmp_path / "file"):
        pass


def test_reads_a_vector_that_cannot_be_mapped(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    np.save(tmp_path / "vector.npy", [1.0, 2.0])
    monkeypatch.setattr(mmap, "mmap", refusing(errno.ENODEV))

    assert memory.load_mapped(tmp_path / "vector.npy").tolist() == [1.0, 2.0]


def test_refuses_to_spool_without_reserving_disk_space(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr(os, "posix_fallocate")

    with pytest.raises(ConfigError, match="--spool requires Linux; remove it"):
        memory.spool_to(tmp_path)


def test_keeps_pages_that_cannot_be_evicted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(mmap, "MADV_DONTNEED", -1)  # the kernel answers with EINVAL
    monkeypatch.setattr(memory, "_spool_directory", tmp_path)
    vector = np.ones(2**19)
    np.save(tmp_path / "vector.npy", vector)
    mapped = np.asarray(memory.load_mapped(tmp_path / "vector.npy"))

    assert memory.spooled(vector).all()
    assert all(values.all() for _, values in lazy.LazyVector.of(mapped).blocks())


@pytest.mark.parametrize("symlink", [refusing(errno.EPERM), Mock()], ids=["refused", "ignored"])
def test_copies_the_initial_model_without_symbolic_links(
    symlink: object, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "source").write_bytes(b"model")
    monkeypatch.setattr(os, "symlink", symlink)

    _link_or_copy(tmp_path / "source", tmp_path / "target")

    assert (tmp_path / "target").read_bytes() == b"model"
