"""Select the packages that a host gets, and download them for its platform.

A host without a named environment gets all of comlad's dependencies, in this machine's versions if
possible. A named environment keeps its own packages, because the user's code and pickles may
depend on their versions. Only a dependency of comlad in an unsupported version is replaced.
"""

import re
import sys
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from importlib import metadata
from pathlib import Path
from tempfile import TemporaryDirectory

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from packaging.version import InvalidVersion, Version

from comlad_deploy.agent.messages import Platform
from comlad_deploy.hosts.connection import HostError
from comlad_deploy.subprocesses import run_captured

# Only the dashboard and the generators of Compose and Kubernetes files need these.
_UNUSED_ON_HOSTS = {"aiohttp", "jinja2"}
_PACKAGE_NAME = re.compile(r"[a-z0-9]+(-[a-z0-9]+)*")
_MAX_VERSION_LENGTH = 50

_MACHINES = {"x86_64": "x86_64", "aarch64": "aarch64", "arm64": "aarch64"}
# Most wheels need one of these versions of glibc. Fewer targets mean fewer downloads.
_MANYLINUX_VERSIONS = (34, 28, 17)


@dataclass(frozen=True, slots=True)
class Target:
    """The platform of a host, in the terms of uv."""

    python: str  # such as "3.15"
    platform: str  # such as "x86_64-manylinux_2_28"

    @classmethod
    def of(cls, host: Platform) -> Target:
        """Translate a host's untrusted facts; raises HostError if comlad has no wheels for it."""
        python = re.fullmatch(r"cpython-3(1[1-9])(-.*)?", host.abi)
        machine = _MACHINES.get(host.machine)
        if python is None or machine is None or host.system not in ("linux", "darwin"):
            raise HostError(
                "it must run a standard CPython on Linux or macOS, on x86-64 or ARM64; name a "
                "different Python as in HOST=PYTHON, or invite the host instead"
            )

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


@dataclass(frozen=True, slots=True)
class Needs:
    """The input of the resolver, as lines of requirements files.

    Attributes:
        requirements: The packages that the host lacks.
        constraints: The host's own versions that the result must work with.
        preferences: The versions to select wherever that is possible.
    """

    requirements: tuple[str, ...]
    constraints: tuple[str, ...]
    preferences: tuple[str, ...]
    target: Target

    @classmethod
    def of(cls, target: Target, extras: Collection[str], own: Mapping[str, str]) -> Needs:
        """The needs of a host.

        Args:
            target: The host's platform.
            extras: The names of the packages that it needs besides comlad's dependencies.
            own: The `valid_versions` of the packages in its named environment.
        """
        dependencies = _dependencies_on(target)
        usable = dict(own)
        for requirement in dependencies:
            name = canonicalize_name(requirement.name)
            if name in own and not requirement.specifier.contains(own[name], prereleases=True):
                del usable[name]
        constraints = [
            f"{name}=={usable[name]}" for name in sorted(usable) if required_version(name)
        ]

        needed = [*dependencies, *map(_requirement_for, sorted(extras))]
        lacking = [str(each) for each in needed if canonicalize_name(each.name) not in usable]
        preferred = _installed_versions() | usable
        return cls(
            requirements=tuple(lacking),
            constraints=tuple(constraints),
            preferences=tuple(f"{name}=={version}" for name, version in sorted(preferred.items())),
            target=target,
        )


def valid_versions(reported: Mapping[str, str]) -> dict[str, str]:
    """Normalize a host's untrusted package names and versions, and drop the malformed ones."""
    versions: dict[str, str] = {}
    for name, version in reported.items():
        package = canonicalize_name(name)
        with suppress(InvalidVersion):
            if _PACKAGE_NAME.fullmatch(package):
                versions[package] = Version(version[:_MAX_VERSION_LENGTH]).public
    return versions


def required_version(package: str) -> Requirement | None:
    """The requirement that comlad or one of its extras has for a package, if any."""
    for line in metadata.requires("comlad") or ():
        requirement = _parsed(line)
        if canonicalize_name(requirement.name) == canonicalize_name(package):
            return requirement
    return None


async def resolve(needs: Needs) -> str:
    """Return the text of a requirements file with pinned versions; raises HostError."""
    with TemporaryDirectory(prefix="comlad-") as name:
        scratch = Path(name)
        _write_lines(scratch / "requirements.in", needs.requirements)
        _write_lines(scratch / "constraints.txt", needs.constraints)
        # uv keeps the versions in an existing output file wherever it can.
        _write_lines(scratch / "pins.txt", needs.preferences)

        files = ["requirements.in", "--constraints=constraints.txt", "--output-file=pins.txt"]
        await _run_uv_pip(["compile", *files], needs.target, scratch)
        return (scratch / "pins.txt").read_text("utf-8")


async def download(wheel: Wheel, scratch: Path) -> Mapping[str, Path | bytes]:
    """Install a package in a temporary directory, and return its files by their relative paths."""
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


def _dependencies_on(target: Target) -> list[Requirement]:
    system = "darwin" if target.platform.endswith("darwin") else "linux"
    machine, _, _ = target.platform.partition("-")
    environment = {"sys_platform": system, "platform_machine": machine, "extra": ""}

    dependencies = []
    for requirement in map(_parsed, metadata.requires("comlad") or ()):
        applies = requirement.marker is None or requirement.marker.evaluate(environment)
        if applies and requirement.name not in _UNUSED_ON_HOSTS:
            dependencies.append(requirement)
    return dependencies


def _requirement_for(extra: str) -> Requirement:
    """The requirement for an optional package, without the marker that names its extra."""
    requirement = required_version(extra)
    return Requirement(extra if requirement is None else f"{extra}{requirement.specifier}")


@cache
def _parsed(line: str) -> Requirement:
    return Requirement(line)


def _write_lines(file: Path, lines: Sequence[str]) -> None:
    file.write_text("\n".join(lines), "utf-8")


@cache
def _installed_versions() -> dict[str, str]:
    versions: dict[str, str] = {}
    for distribution in metadata.distributions():
        # An environment may contain damaged or outdated metadata.
        with suppress(InvalidVersion, KeyError, TypeError):
            name = canonicalize_name(distribution.name)
            versions.setdefault(name, Version(distribution.version).public)
    return versions


async def _run_uv_pip(arguments: list[str], target: Target, scratch: Path) -> None:
    """Run `uv pip` outside of any project, whose settings would apply."""
    from uv import find_uv_bin  # an optional package

    uv = await run_captured(
        find_uv_bin(), "pip", *arguments, *target.uv_options, "--color=never", cwd=scratch
    )
    if uv.returncode != 0:
        reason = " ".join(uv.stderr.decode(errors="replace").split())
        raise HostError(
            f"this machine cannot download the packages for Python {target.python} on "
            f"{target.platform} ({reason}); connect to PyPI, or set UV_DEFAULT_INDEX to an index "
            "that has them"
        )
