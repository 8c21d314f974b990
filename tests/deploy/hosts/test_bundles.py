"""The software for a host's platform, and the caches on both sides."""

import asyncio
import os
import time
from importlib import metadata
from pathlib import Path
from zipfile import ZipFile

import pytest

from comlad_deploy.agent.bootstrap import delete_unused, mark_as_used
from comlad_deploy.agent.messages import Platform
from comlad_deploy.hosts import _bundles
from comlad_deploy.hosts._bundles import FileBundle, Packer, Target
from comlad_deploy.hosts._connection import HostError


@pytest.fixture
def packer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Packer:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    return Packer()


@pytest.mark.parametrize(
    ("system", "machine", "glibc", "abi", "python", "platform"),
    [
        ("linux", "x86_64", "2.36", "cpython-311-x86_64", "3.11", "x86_64-manylinux_2_34"),
        ("linux", "aarch64", "2.31", "cpython-313-aarch64", "3.13", "aarch64-manylinux_2_28"),
        ("linux", "x86_64", "2.17", "cpython-312-x86_64", "3.12", "x86_64-manylinux_2_17"),
        ("linux", "x86_64", "", "cpython-312-x86_64", "3.12", "x86_64-unknown-linux-musl"),
        ("darwin", "arm64", "", "cpython-314-darwin", "3.14", "aarch64-apple-darwin"),
    ],
)
def test_selects_wheels_that_the_host_can_load(
    *, system: str, machine: str, glibc: str, abi: str, python: str, platform: str
) -> None:
    host = Platform(system=system, machine=machine, glibc=glibc, abi=abi)

    assert Target.of(host) == Target(python, platform)


def test_refuses_a_free_threaded_python() -> None:
    host = Platform(system="linux", machine="x86_64", glibc="2.36", abi="cpython-313t-x86_64")

    with pytest.raises(HostError, match="not a standard CPython"):
        Target.of(host)


def test_an_edited_file_makes_a_new_bundle(tmp_path: Path) -> None:
    file = tmp_path / "train.py"
    names = set()

    for text, mode in [("a", 0o644), ("b", 0o644), ("b", 0o755), ("a", 0o600)]:
        file.write_text(text)
        file.chmod(mode)
        names.add(FileBundle("files", {"train.py": file}).name)

    assert len(names) == 3  # only the permission to execute matters


def test_packs_comlad_without_the_lab_or_compiled_files(packer: Packer) -> None:
    with ZipFile(asyncio.run(packer.archive(packer.comlad))) as archive:
        names = archive.namelist()

    assert "comlad/v1/training_pb2.py" in names
    assert not [name for name in names if name.startswith("comlad_lab") or name.endswith(".pyc")]


def test_explains_a_failed_resolution(packer: Packer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("UV_OFFLINE", "1")  # the cache of uv is empty too
    monkeypatch.setenv("UV_NO_CONFIG", "1")
    monkeypatch.delenv("UV_CACHE_DIR", raising=False)

    with pytest.raises(HostError, match=r"cannot fetch packages .* set UV_DEFAULT_INDEX"):
        asyncio.run(packer.dependencies(Target("3.11", "x86_64-manylinux_2_34"), extras=[]))


def test_deletes_only_entries_that_were_unused_for_30_days(tmp_path: Path) -> None:
    for name, days in {"old": 31, "recent": 29, "used": 31}.items():
        (tmp_path / name / "package").mkdir(parents=True)
        os.utime(tmp_path / name, times=(0, time.time() - days * 86400))

    assert mark_as_used(tmp_path / "used")
    assert not mark_as_used(tmp_path / "absent")
    delete_unused(tmp_path)

    assert sorted(path.name for path in tmp_path.iterdir()) == ["recent", "used"]


@pytest.mark.parametrize(("python", "version"), [("3.11", "2.0"), ("3.15", "3.0")])
def test_prefers_the_local_version_if_it_is_built_for_the_host(
    packer: Packer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, python: str, version: str
) -> None:
    for release, tag in (("1.0", "py311"), ("2.0", "cp311"), ("3.0", "py311")):
        with ZipFile(tmp_path / f"example-{release}-{tag}-none-any.whl", "w") as wheel:
            facts = f"Metadata-Version: 2.1\nName: example\nVersion: {release}\n"
            wheel.writestr(f"example-{release}.dist-info/METADATA", facts)
    (tmp_path / "uv.toml").write_text(f'no-index = true\nfind-links = ["{tmp_path}"]')
    monkeypatch.setenv("UV_CONFIG_FILE", str(tmp_path / "uv.toml"))
    monkeypatch.setattr(metadata, "requires", lambda _: ["example"])
    monkeypatch.setattr(_bundles, "_installed_versions", lambda: {"example": "2.0"})

    (selected,) = asyncio.run(packer.dependencies(Target(python, "x86_64-manylinux_2_34"), []))

    assert selected.version == version
    assert selected.local_version == (None if version == "2.0" else "2.0")
