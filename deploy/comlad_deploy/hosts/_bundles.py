"""Pack comlad, its dependencies and the experiment's files into bundles for the hosts.

Each dependency is a bundle of its own, so an interrupted installation or an upgrade sends only the
missing packages. `agent/bootstrap.py` unpacks the bundles. This machine caches their archives.
"""

import asyncio
import os
import re
import shutil
import signal
import stat
import sys
from collections import defaultdict
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache, cached_property
from hashlib import file_digest, sha256
from importlib import metadata
from importlib.util import find_spec
from pathlib import Path
from subprocess import DEVNULL, PIPE
from tempfile import TemporaryDirectory
from zipfile import ZIP_DEFLATED, ZipFile, ZipInfo

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from packaging.version import InvalidVersion, Version

from comlad.system.files import write_file
from comlad_deploy.agent.bootstrap import cache_directory, delete_unused, mark_as_used
from comlad_deploy.agent.messages import Platform
from comlad_deploy.hosts._connection import HostError

# The agent's fork server also imports the server's package.
_PACKAGES = ("comlad", "comlad_device", "comlad_deploy", "comlad_server")
_SOURCE_SUFFIXES = (".py", ".toml")
# Only the dashboard and the generators of Compose and Kubernetes files need these.
_UNUSED_ON_HOSTS = {"aiohttp", "jinja2"}
_PYTHON_WRAPPER = b'#!/bin/sh\nexec "$COMLAD_PYTHON" "$@"\n'

_MACHINES = {"x86_64": "x86_64", "aarch64": "aarch64", "arm64": "aarch64"}
# Most wheels need one of these versions of glibc. Fewer targets mean fewer downloads.
_MANYLINUX_VERSIONS = (34, 28, 17)


@dataclass(frozen=True, slots=True)
class Target:
    """The platform of a host, in the terms of uv."""

    python: str  # such as "3.11"
    platform: str  # such as "x86_64-manylinux_2_28"

    @classmethod
    def of(cls, host: Platform) -> "Target":
        """Translate a host's untrusted facts; raises HostError if comlad has no wheels for it."""
        python = re.fullmatch(r"cpython-3(1[1-9])(-.*)?", host.abi)
        if python is None:
            raise HostError("its Python is not a standard CPython; name one as in HOST=PYTHON")

        machine = _MACHINES.get(host.machine)
        if machine is None or host.system not in ("linux", "darwin"):
            raise HostError("it runs neither Linux nor macOS on x86-64 or ARM64; invite it instead")

        glibc = re.match(r"2\.([0-9]{1,3})", host.glibc)
        if host.system == "darwin":
            system = "apple-darwin"
        elif glibc is None:
            system = "unknown-linux-musl"
        else:
            usable = (minor for minor in _MANYLINUX_VERSIONS if minor <= int(glibc[1]))
            system = f"manylinux_2_{next(usable, _MANYLINUX_VERSIONS[-1])}"
        return cls(f"3.{python[1]}", f"{machine}-{system}")

    @property
    def uv_options(self) -> list[str]:
        return [
            f"--python={sys.executable}",
            f"--python-version={self.python}",
            f"--python-platform={self.platform}",
            "--only-binary=:all:",
        ]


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


@dataclass(frozen=True, slots=True)
class Wheel:
    """A dependency, as built for a host."""

    package: str
    version: str
    target: Target

    @property
    def name(self) -> str:
        return f"{self.package}-{self.version}-py{self.target.python}-{self.target.platform}"

    @property
    def local_version(self) -> str | None:
        """The version that this machine has, if it is a different one."""
        version = _installed_versions().get(self.package)
        return None if version == self.version else version


Bundle = FileBundle | Wheel


class Packer:
    """Resolves dependencies, and packs each bundle at most once for all hosts."""

    def __init__(self) -> None:
        self._cache = cache_directory().with_name("archives")
        self._locks: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)  # by file name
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

    async def dependencies(self, target: Target, extras: Collection[str]) -> list[Wheel]:
        """Select this machine's version of each package, unless it is not built for the host.

        Args:
            target: The host's platform.
            extras: The names of further packages.

        Raises:
            HostError: The packages cannot be resolved for this platform.
        """
        requirements = sorted(extras)
        for line in metadata.requires("comlad") or ():
            if "extra ==" not in line and Requirement(line).name not in _UNUSED_ON_HOSTS:
                requirements.append(line)
        preferred = [
            f"{name}=={version}" for name, version in sorted(_installed_versions().items())
        ]

        digest = sha256(repr((target, requirements, preferred)).encode())
        pins = self._cache / f"pins-{digest.hexdigest()[:24]}.txt"
        async with self._locks[pins.name]:
            if not mark_as_used(pins):
                write_file(pins, await _resolve(requirements, preferred, target))

        pinned = re.findall(r"^(\S+)==(\S+)", pins.read_text("utf-8"), re.MULTILINE)
        return [Wheel(package, version, target) for package, version in pinned]

    async def freeze(self, bundle: FileBundle) -> None:
        """Name and pack a bundle now, so that later changes to its files do not reach a host."""
        await asyncio.to_thread(lambda: bundle.name)
        await self.archive(bundle)

    async def archive(self, bundle: Bundle) -> Path:
        """Return the ZIP archive of a bundle; raises HostError if a download fails."""
        archive = self._cache / f"{bundle.name}.zip"
        async with self._locks[archive.name]:
            if mark_as_used(archive):
                return archive

            self._cache.mkdir(mode=0o700, parents=True, exist_ok=True)
            with TemporaryDirectory(dir=self._cache, ignore_cleanup_errors=True) as scratch:
                if isinstance(bundle, Wheel):
                    files = await _download(bundle, Path(scratch))
                else:
                    files = bundle.files
                draft = Path(scratch, "draft.zip")
                await asyncio.to_thread(_write_archive, draft, files)
                draft.replace(archive)
        return archive


def required_version(package: str) -> Requirement | None:
    """The requirement that comlad or one of its extras has for a package, if any."""
    for line in metadata.requires("comlad") or ():
        requirement = Requirement(line)
        if canonicalize_name(requirement.name) == canonicalize_name(package):
            return requirement
    return None


@cache
def _installed_versions() -> dict[str, str]:
    versions: dict[str, str] = {}
    for distribution in metadata.distributions():
        # An environment may contain damaged or outdated metadata.
        with suppress(InvalidVersion, KeyError, TypeError):
            name = canonicalize_name(distribution.name)
            versions.setdefault(name, Version(distribution.version).public)
    return versions


async def _resolve(requirements: list[str], preferred: list[str], target: Target) -> str:
    with TemporaryDirectory(prefix="comlad-") as scratch:
        Path(scratch, "requirements.in").write_text("\n".join(requirements), "utf-8")
        # uv keeps the versions in an existing output file wherever it can.
        pins = Path(scratch, "pins.txt")
        pins.write_text("\n".join(preferred), "utf-8")
        arguments = ["compile", "requirements.in", f"--output-file={pins.name}"]
        await _run_uv_pip(arguments, target, Path(scratch))
        return pins.read_text("utf-8")


async def _download(wheel: Wheel, scratch: Path) -> Mapping[str, Path | bytes]:
    directory = scratch / "package"
    pin = f"{wheel.package}=={wheel.version}"
    await _run_uv_pip(["install", pin, "--no-deps", f"--target={directory}"], wheel.target, scratch)

    files = {}
    for path in directory.rglob("*"):
        name = path.relative_to(directory).as_posix()
        # The programs in bin/ name this machine's interpreter.
        if path.is_file() and not name.startswith(("bin/", ".")):
            files[name] = path
    return files


async def _run_uv_pip(arguments: list[str], target: Target, scratch: Path) -> None:
    """Run `uv pip` outside of any project, whose settings would apply."""
    from uv import find_uv_bin  # an optional package

    uv = await asyncio.create_subprocess_exec(
        *[find_uv_bin(), "pip", *arguments, *target.uv_options, "--color=never"],
        stdin=DEVNULL,
        stdout=DEVNULL,
        stderr=PIPE,
        cwd=scratch,
        start_new_session=True,
    )
    try:
        _, errors = await uv.communicate()
    finally:
        if uv.returncode is None:
            with suppress(ProcessLookupError):
                os.killpg(uv.pid, signal.SIGKILL)  # `wait` would also wait for its children
            await uv.wait()

    if uv.returncode != 0:
        reason = " ".join(errors.decode(errors="replace").split())
        raise HostError(
            f"this machine cannot fetch packages for Python {target.python} on {target.platform} "
            f"({reason}); if it needs a different package index, set UV_DEFAULT_INDEX"
        )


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
