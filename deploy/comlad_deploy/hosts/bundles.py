"""Pack comlad, its dependencies and the experiment's files into bundles for the hosts.

A host gets only the bundles that are not in its cache, so things that change at different times
belong in different bundles. Each dependency and each large file is a bundle of its own. The code of
a directory is a bundle, and so are its other small files.

`agent/bootstrap.py` unpacks the bundles. This machine caches their archives.
"""

import asyncio
import re
import shutil
import stat
import sys
from collections import defaultdict
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from hashlib import file_digest, sha256
from importlib.util import find_spec
from pathlib import Path, PurePosixPath
from tempfile import TemporaryDirectory
from zipfile import ZIP_DEFLATED, ZipFile, ZipInfo

from comlad.system.files import write_file
from comlad.wire.byte_units import readable_bytes
from comlad_deploy.agent.bootstrap import cache_directory, delete_unused, mark_as_used
from comlad_deploy.hosts.packages import Needs, Target, Wheel, download, resolve
from comlad_deploy.script_code import CODE_SUFFIXES

# The agent's fork server also imports the server's package.
_PACKAGES = ("comlad", "comlad_device", "comlad_deploy", "comlad_server")
_SOURCE_SUFFIXES = (".py", ".toml")
_PYTHON_WRAPPER = b'#!/bin/sh\nexec "$COMLAD_PYTHON" "$@"\n'
# Every run sends about 60 bytes for each bundle, even if the host has it.
_LARGE_FILE_BYTES = 2**17
# A larger file takes several seconds to compress.
_ANNOUNCED_FILE_BYTES = 2**26


@dataclass(frozen=True)
class FileBundle:
    """Files of this machine, by their paths in the bundle. A file may also be given as bytes."""

    label: str
    files: Mapping[str, Path | bytes] = field(repr=False)

    @cached_property
    def name(self) -> str:
        digest = sha256()
        for name, file in sorted(self.files.items()):
            digest.update(f"{name}\0{_mode_of(file)}\0".encode())
            if isinstance(file, bytes):
                digest.update(sha256(file).digest())
            else:
                with file.open("rb") as contents:
                    digest.update(file_digest(contents, "sha256").digest())
        return f"{self.label}-{digest.hexdigest()[:24]}"


Bundle = FileBundle | Wheel


def split_into_bundles(files: Mapping[str, Path | bytes]) -> list[tuple[str, FileBundle]]:
    """Group the experiment's files, which are given by their relative paths on a host.

    Returns:
        The directory and the bundle of each group. A bundle does not depend on its directory, so a
        host keeps it if the project moves.
    """
    groups: defaultdict[tuple[str, str], dict[str, Path | bytes]] = defaultdict(dict)
    for name, file in sorted(files.items()):
        path = PurePosixPath(name)
        if _size_of(file) >= _LARGE_FILE_BYTES:
            group = f"file {path.name}"
        elif path.name.endswith(CODE_SUFFIXES):
            group = "code"
        else:
            group = "small files"
        groups[str(path.parent), group][path.name] = file
    return [(folder, FileBundle("files", members)) for (folder, _), members in groups.items()]


class Packer:
    """Resolves dependencies, and packs each bundle at most once for all hosts."""

    def __init__(self) -> None:
        self._cache = cache_directory().with_name("archives")
        self._locks: defaultdict[object, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._frozen: dict[object, FileBundle] = {}  # by their files
        delete_unused(self._cache)

    @cached_property
    def comlad(self) -> FileBundle:
        """The source code as it is now, even in an edited clone."""
        files: dict[str, Path | bytes] = {}
        for package in _PACKAGES:
            spec = find_spec(package)
            assert spec is not None
            directory = Path(spec.origin or "").parent
            for path in directory.rglob("*"):
                if path.suffix in _SOURCE_SUFFIXES:
                    files[path.relative_to(directory.parent).as_posix()] = path
        files["bin/python"] = _PYTHON_WRAPPER
        files["bin/python3"] = _PYTHON_WRAPPER
        return FileBundle("comlad", files)

    async def dependencies(
        self, target: Target, extras: Collection[str], own: Mapping[str, str]
    ) -> list[Wheel]:
        """Select the packages to send; see `Needs.of` for the arguments.

        Raises:
            HostError: The packages cannot be resolved for this platform.
        """
        needs = Needs.of(target, extras, own)
        if not needs.requirements:
            return []

        digest = sha256(repr(needs).encode())
        pins = self._cache / f"pins-{digest.hexdigest()[:24]}.txt"
        async with self._locks[pins]:
            if not mark_as_used(pins):
                write_file(pins, await resolve(needs))

        pinned = re.findall(r"^(\S+)==(\S+)", pins.read_text("utf-8"), re.MULTILINE)
        return [
            Wheel(name, version, target) for name, version in pinned if own.get(name) != version
        ]

    async def freeze(self, bundle: FileBundle) -> FileBundle:
        """Name and pack a bundle now, so that later changes to its files do not reach a host.

        Returns:
            The first bundle with these files, so that all hosts get the same contents.
        """
        files = tuple(bundle.files.items())
        async with self._locks[files]:
            if files not in self._frozen:
                await asyncio.to_thread(lambda: bundle.name)
                await self.archive(bundle)
                self._frozen[files] = bundle
        return self._frozen[files]

    async def archive(self, bundle: Bundle) -> Path:
        """Return the ZIP archive of a bundle; raises HostError if a download fails."""
        archive = self._cache / f"{bundle.name}.zip"
        async with self._locks[archive]:
            if mark_as_used(archive):
                return archive

            self._cache.mkdir(mode=0o700, parents=True, exist_ok=True)
            with TemporaryDirectory(dir=self._cache, ignore_cleanup_errors=True) as scratch:
                if isinstance(bundle, Wheel):
                    files = await download(bundle, Path(scratch))
                else:
                    files = bundle.files
                    _announce_large_files(files)
                draft = Path(scratch, "draft.zip")
                await asyncio.to_thread(_write_archive, draft, files)
                draft.replace(archive)
        return archive


def _announce_large_files(files: Mapping[str, Path | bytes]) -> None:
    for name, file in files.items():
        if (size := _size_of(file)) >= _ANNOUNCED_FILE_BYTES:
            print(f"compressing {name} ({readable_bytes(size)})", file=sys.stderr, flush=True)


def _size_of(file: Path | bytes) -> int:
    return len(file) if isinstance(file, bytes) else file.stat().st_size


def _write_archive(path: Path, files: Mapping[str, Path | bytes]) -> None:
    with ZipFile(path, "w") as archive:
        for name, file in sorted(files.items()):
            member = ZipInfo(name)
            member.compress_type = ZIP_DEFLATED
            member.external_attr = _mode_of(file) << 16
            if isinstance(file, bytes):
                archive.writestr(member, file)
                continue
            member.file_size = file.stat().st_size  # selects ZIP64 for a large file
            with file.open("rb") as source, archive.open(member, "w") as copy:
                shutil.copyfileobj(source, copy)


def _mode_of(file: Path | bytes) -> int:
    if isinstance(file, bytes):
        is_executable = file.startswith(b"#!")
    else:
        is_executable = bool(file.stat().st_mode & stat.S_IXUSR)
    return 0o755 if is_executable else 0o644
