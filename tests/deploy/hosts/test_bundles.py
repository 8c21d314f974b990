"""The software for a host's platform, and the caches on both sides."""

import asyncio
import os
import sys
import threading
import time
import zipfile
from importlib import metadata
from io import BytesIO, TextIOWrapper
from pathlib import Path
from unittest.mock import AsyncMock, Mock
from zipfile import ZipFile

import pytest
from support.systems import has_mode

from comlad_deploy.agent.bootstrap import delete_unused, mark_as_used
from comlad_deploy.agent.messages import Platform
from comlad_deploy.hosts import bundles as bundles_module
from comlad_deploy.hosts import packages as packages_module
from comlad_deploy.hosts.bundles import FileBundle, Packer, split_into_bundles
from comlad_deploy.hosts.connection import HostError
from comlad_deploy.hosts.packages import Needs, Target, Wheel, valid_versions

LINUX = Target("3.14", "x86_64-manylinux_2_34")


@pytest.fixture
def packer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Packer:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    return Packer()


@pytest.mark.parametrize(
    ("system", "machine", "glibc", "abi", "python", "platform"),
    [
        ("linux", "x86_64", "2.36", "cpython-314-x86_64", "3.14", "x86_64-manylinux_2_34"),
        ("linux", "aarch64", "2.31", "cpython-315-aarch64", "3.15", "aarch64-manylinux_2_28"),
        ("linux", "x86_64", "2.17", "cpython-315-x86_64", "3.15", "x86_64-manylinux_2_17"),
        ("linux", "x86_64", "", "cpython-315-x86_64", "3.15", "x86_64-unknown-linux-musl"),
        ("darwin", "arm64", "", "cpython-314-darwin", "3.14", "aarch64-apple-darwin"),
    ],
)
def test_selects_wheels_that_the_host_can_load(
    *, system: str, machine: str, glibc: str, abi: str, python: str, platform: str
) -> None:
    host = Platform(system=system, machine=machine, glibc=glibc, abi=abi)

    assert Target.of(host) == Target(python, platform)


def test_refuses_a_free_threaded_python() -> None:
    host = Platform(system="linux", machine="x86_64", glibc="2.36", abi="cpython-315t-x86_64")

    with pytest.raises(HostError, match="must run a standard CPython"):
        Target.of(host)


def test_an_edited_file_makes_a_new_bundle(tmp_path: Path) -> None:
    file = tmp_path / "train.py"
    names = set()

    for text, mode in [("a", 0o644), ("b", 0o644), ("b", 0o755), ("a", 0o600), ("a", 0o655)]:
        file.write_text(text)
        file.chmod(mode)
        names.add(FileBundle("files", {"train.py": file}).name)

    assert len(names) == 3  # only the owner's permission to execute matters


def test_a_bundle_depends_on_the_names_of_its_files_but_not_on_their_order() -> None:
    name = FileBundle("files", {"a": b"1", "b": b"2"}).name

    assert FileBundle("files", {"b": b"2", "a": b"1"}).name == name
    assert FileBundle("files", {"a": b"1", "c": b"2"}).name != name
    assert FileBundle("files", {"a": b"2", "b": b"1"}).name != name


def test_files_that_change_at_different_times_are_in_different_bundles(tmp_path: Path) -> None:
    (tmp_path / "model").write_bytes(bytes(2**17))
    files: dict[str, Path | bytes] = {
        "train.py": b"",
        "start.sh": b"",
        "generated.py": bytes(2**17),
        "model.bin": tmp_path / "model",
        "tokenizer.json": bytes(2**17 - 1),
        "config.json": b"",
        "src/net.py": b"",
    }

    groups = [(folder, sorted(bundle.files)) for folder, bundle in split_into_bundles(files)]

    assert sorted(groups) == [
        (".", ["config.json", "tokenizer.json"]),
        (".", ["generated.py"]),
        (".", ["model.bin"]),
        (".", ["start.sh", "train.py"]),
        ("src", ["net.py"]),
    ]


def test_a_moved_project_keeps_its_bundles() -> None:
    ((_, here),) = split_into_bundles({"project/model.bin": b"1"})
    ((directory, moved),) = split_into_bundles({"work/project/model.bin": b"1"})

    assert moved.name == here.name
    assert directory == "work/project"


def test_packs_comlad_without_the_lab_or_compiled_files(packer: Packer) -> None:
    files = packer.comlad.files

    packages = {"comlad", "comlad_deploy", "comlad_device", "comlad_server"}
    assert {name.partition("/")[0] for name in files} == {"bin", *packages}
    assert {Path(name).suffix for name in files} == {"", ".py", ".toml"}
    assert "comlad/v1/training_pb2.py" in files
    # A script's command finds the host's Python under both names.
    assert {name for name in files if name.startswith("bin/")} == {"bin/python", "bin/python3"}


def unpacked(archive: Path) -> dict[str, tuple[bytes, int]]:
    """The contents and the mode of each file."""
    with ZipFile(archive) as opened:
        members = opened.infolist()
        return {each.filename: (opened.read(each), each.external_attr >> 16) for each in members}


def test_an_archive_is_private_and_compressed_and_keeps_programs_executable(
    packer: Packer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(zipfile, "ZIP64_LIMIT", 10**4)  # instead of 2 GiB
    program = tmp_path / "program"
    program.write_bytes(bytes(10**5))
    program.chmod(0o700)
    bundle = FileBundle("files", {"a/program": program, "b": b"#!/bin/sh", "c": b"# text"})

    archive = asyncio.run(packer.archive(bundle))

    assert unpacked(archive) == {
        "a/program": (bytes(10**5), 0o755),
        "b": (b"#!/bin/sh", 0o755),
        "c": (b"# text", 0o644),
    }
    assert archive.stat().st_size < 1000
    assert has_mode(archive.parent, 0o700)
    assert list(archive.parent.iterdir()) == [archive]


def test_all_hosts_get_the_contents_that_were_frozen_first(packer: Packer, tmp_path: Path) -> None:
    file = tmp_path / "train.py"
    file.write_text("first")

    async def pack_for_two_hosts() -> list[Path]:
        early = await packer.freeze(FileBundle("files", {"train.py": file}))
        file.write_text("edited")
        late = await packer.freeze(FileBundle("files", {"train.py": file}))
        return [await packer.archive(bundle) for bundle in (early, late)]

    for archive in asyncio.run(pack_for_two_hosts()):
        assert unpacked(archive) == {"train.py": (b"first", 0o644)}


def test_bundles_with_the_same_names_keep_their_own_contents(
    packer: Packer, tmp_path: Path
) -> None:
    async def pack(folder: str) -> Path:
        file = tmp_path / folder / "data.csv"
        file.parent.mkdir()
        file.write_text(folder)
        return await packer.archive(await packer.freeze(FileBundle("files", {"data.csv": file})))

    async def pack_both() -> list[Path]:
        return [await pack("train"), await pack("test")]

    contents = [unpacked(archive)["data.csv"][0] for archive in asyncio.run(pack_both())]

    assert contents == [b"train", b"test"]


def test_reading_a_bundle_does_not_block_the_connections_to_other_hosts(
    packer: Packer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "model").touch()
    threads = set()
    open_file = Path.open

    def open_and_note_thread(path: Path, mode: str) -> object:
        threads.add(threading.current_thread())
        return open_file(path, mode)

    monkeypatch.setattr(Path, "open", open_and_note_thread)

    asyncio.run(packer.freeze(FileBundle("files", {"model": tmp_path / "model"})))

    assert threads
    assert threading.current_thread() not in threads


def test_downloads_a_package_once_for_all_hosts_and_runs(
    packer: Packer, monkeypatch: pytest.MonkeyPatch
) -> None:
    download = AsyncMock(side_effect=[HostError("offline"), {"array.py": b"1"}, {"array.py": b"2"}])
    monkeypatch.setattr(bundles_module, "download", download)
    wheel = Wheel("array", "1.0", LINUX)
    with pytest.raises(HostError, match="offline"):  # this must leave no archive
        asyncio.run(packer.archive(wheel))

    async def pack() -> list[Path]:
        at_once = await asyncio.gather(packer.archive(wheel), packer.archive(wheel))
        other_version = Wheel("array", "2.0", LINUX)
        return [*at_once, await Packer().archive(wheel), await packer.archive(other_version)]

    contents = [unpacked(archive)["array.py"][0] for archive in asyncio.run(pack())]

    assert contents == [b"1", b"1", b"1", b"2"]


def test_a_scratch_directory_that_stays_does_not_fail_the_run(
    packer: Packer, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(os, "rmdir", Mock(side_effect=OSError("busy")))  # as on NFS

        archive = asyncio.run(packer.archive(FileBundle("files", {"a": b"1"})))

    assert unpacked(archive) == {"a": (b"1", 0o644)}


def test_announces_a_large_file_at_once(packer: Packer, monkeypatch: pytest.MonkeyPatch) -> None:
    terminal = BytesIO()
    monkeypatch.setattr(sys, "stderr", TextIOWrapper(terminal))
    monkeypatch.setattr(bundles_module, "_ANNOUNCED_FILE_BYTES", 100)

    asyncio.run(packer.archive(FileBundle("files", {"small": bytes(99), "large": bytes(100)})))

    assert terminal.getvalue() == b"compressing large (100 B)\n"


def test_a_new_run_deletes_the_archives_that_were_unused_for_long(packer: Packer) -> None:
    bundles = [FileBundle("files", {name: b""}) for name in ("used", "unused")]
    used, unused = [asyncio.run(packer.archive(bundle)) for bundle in bundles]
    for archive in (used, unused):
        os.utime(archive, times=(0, 0))
    asyncio.run(packer.archive(bundles[0]))

    Packer()

    assert (used.exists(), unused.exists()) == (True, False)


def test_resolves_the_same_needs_once(packer: Packer, monkeypatch: pytest.MonkeyPatch) -> None:
    resolve = AsyncMock(side_effect=["array==1.0\n    # via solver==9\n", "array==2.0\n"])
    monkeypatch.setattr(bundles_module, "resolve", resolve)
    monkeypatch.setattr(metadata, "requires", lambda _: ["array"])
    monkeypatch.setattr(packages_module, "_installed_versions", dict)
    newer = Target("3.15", LINUX.platform)

    for target, version in [(LINUX, "1.0"), (newer, "2.0"), (LINUX, "1.0")]:
        wheels = asyncio.run(Packer().dependencies(target, extras=[], own={}))
        assert wheels == [Wheel("array", version, target)]

    # A complete environment needs no resolver, and therefore no network.
    assert asyncio.run(packer.dependencies(LINUX, extras=[], own={"array": "1.0"})) == []


def test_explains_a_failed_resolution(packer: Packer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("UV_OFFLINE", "1")  # the cache of uv is empty too
    monkeypatch.setenv("UV_NO_CONFIG", "1")
    monkeypatch.delenv("UV_CACHE_DIR", raising=False)

    with pytest.raises(HostError, match=r"cannot download .* set UV_DEFAULT_INDEX"):
        asyncio.run(packer.dependencies(LINUX, extras=[], own={}))


def test_deletes_only_entries_that_were_unused_for_30_days(tmp_path: Path) -> None:
    for name, days in {"old": 31, "recent": 29, "used": 31}.items():
        (tmp_path / name / "package").mkdir(parents=True)
        os.utime(tmp_path / name, times=(0, time.time() - days * 86400))

    assert mark_as_used(tmp_path / "used")
    assert not mark_as_used(tmp_path / "absent")
    delete_unused(tmp_path)

    assert sorted(path.name for path in tmp_path.iterdir()) == ["recent", "used"]


@pytest.mark.parametrize(("python", "version"), [("3.14", "2.0"), ("3.15", "3.0")])
def test_prefers_the_local_version_if_it_is_built_for_the_host(
    packer: Packer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, python: str, version: str
) -> None:
    for release, tag in (("1.0", "py314"), ("2.0", "cp314"), ("3.0", "py314")):
        with ZipFile(tmp_path / f"example-{release}-{tag}-none-any.whl", "w") as wheel:
            facts = f"Metadata-Version: 2.1\nName: example\nVersion: {release}\n"
            wheel.writestr(f"example-{release}.dist-info/METADATA", facts)
    (tmp_path / "uv.toml").write_text(f'no-index = true\nfind-links = ["{tmp_path}"]')
    monkeypatch.setenv("UV_CONFIG_FILE", str(tmp_path / "uv.toml"))
    monkeypatch.setattr(metadata, "requires", lambda _: ["example"])
    monkeypatch.setattr(packages_module, "_installed_versions", lambda: {"example": "2.0"})

    (selected,) = asyncio.run(packer.dependencies(Target(python, "x86_64-manylinux_2_34"), [], {}))

    assert selected.version == version
    assert selected.local_version == (None if version == "2.0" else "2.0")


@pytest.mark.parametrize(
    ("own", "sent"),
    [
        ({}, {"array": "2.0", "solver": "2.0", "types": "2.0"}),
        ({"array": "1.0"}, {"solver": "1.0", "types": "2.0"}),  # solver 2 needs array 2
        ({"array": "0.5", "types": "1.0"}, {"array": "2.0", "solver": "2.0"}),  # array is too old
    ],
)
def test_sends_only_packages_that_the_environment_lacks_and_that_fit_its_own(
    packer: Packer,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    own: dict[str, str],
    sent: dict[str, str],
) -> None:
    for name in ("array", "solver", "types"):
        for release in ("1.0", "2.0"):
            facts = f"Metadata-Version: 2.1\nName: {name}\nVersion: {release}\n"
            if name == "solver":
                facts += f"Requires-Dist: array>={release}\nRequires-Dist: types\n"
            with ZipFile(tmp_path / f"{name}-{release}-py3-none-any.whl", "w") as wheel:
                wheel.writestr(f"{name}-{release}.dist-info/METADATA", facts)
    (tmp_path / "uv.toml").write_text(f'no-index = true\nfind-links = ["{tmp_path}"]')
    monkeypatch.setenv("UV_CONFIG_FILE", str(tmp_path / "uv.toml"))
    monkeypatch.setattr(metadata, "requires", lambda _: ["array>=1", "solver"])
    local = dict.fromkeys(["array", "solver", "types"], "2.0")
    monkeypatch.setattr(packages_module, "_installed_versions", lambda: local)

    wheels = asyncio.run(packer.dependencies(LINUX, extras=[], own=own))

    assert {wheel.package: wheel.version for wheel in wheels} == sent


def test_the_oldest_supported_numpy_is_kept() -> None:
    needs = Needs.of(LINUX, extras=["scipy"], own={"numpy": "2.3.2"})

    assert not [line for line in needs.requirements if line.startswith("numpy")]
    assert needs.constraints == ("numpy==2.3.2",)
    assert "scipy>=1.11" in needs.requirements


@pytest.mark.parametrize(
    ("platform", "is_limited"), [("x86_64-apple-darwin", True), ("aarch64-apple-darwin", False)]
)
def test_a_requirement_for_one_cpu_type_depends_on_the_hosts_cpu(
    platform: str, is_limited: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(metadata, "requires", lambda _: ["array<2; platform_machine == 'x86_64'"])

    needs = Needs.of(Target("3.14", platform), extras=[], own={})

    assert bool(needs.requirements) == is_limited


def test_a_script_keeps_a_version_of_an_optional_package_that_the_lab_does_not_support() -> None:
    needs = Needs.of(LINUX, extras=["scikit-learn"], own={"scikit-learn": "1.3.2"})

    # The script's pickles would not load in a different version.
    assert not [line for line in needs.requirements if line.startswith("scikit-learn")]


def test_a_hosts_packages_cannot_become_options_of_the_resolver() -> None:
    reported = {
        "--index-url=x": "1",
        "a\nb": "1",
        "c\n": "1",
        "numpy": "1\n--index-url=x",
        "Typing_Extensions": "4.9+site",
    }

    assert valid_versions(reported) == {"typing-extensions": "4.9"}
