"""Give an SSH host a virtual environment without a download."""

import subprocess
import sysconfig
from collections.abc import Iterable
from importlib.metadata import distribution
from pathlib import Path

from packaging.requirements import Requirement

from support.ssh_hosts import BareHost

__all__ = ["create_environment"]


def create_environment(host: BareHost, packages: Iterable[str]) -> None:
    """Create ~/venv with only these packages and their dependencies, from this environment."""
    host.run("python3 -m venv --without-pip venv")
    (target,) = host.home.glob("venv/lib/*/site-packages")
    source = Path(sysconfig.get_path("platlib"))

    files = [
        file for name in _with_dependencies(packages) for file in distribution(name).files or ()
    ]
    entries = {file.parts[0] for file in files} - {"..", "__pycache__"}
    command = ["cp", "--recursive"]
    if source.stat().st_dev == target.stat().st_dev:
        command.append("--link")
    subprocess.check_call([*command, *(source / entry for entry in entries), target])

    # Let Python cache its bytecode. The files keep their owner, because they may be hard links.
    owner = str(host.home.stat().st_uid)
    subprocess.check_call(["find", target, "-type", "d", "-exec", "chown", owner, "{}", "+"])


def _with_dependencies(packages: Iterable[str]) -> set[str]:
    found = set()
    pending = [Requirement(name) for name in packages]
    while pending:
        package = pending.pop()
        if package in found:
            continue
        found.add(package)

        environments = [{"extra": extra} for extra in ("", *package.extras)]
        for dependency in map(Requirement, distribution(package.name).requires or ()):
            if dependency.marker is None or any(map(dependency.marker.evaluate, environments)):
                pending.append(dependency)
    return {package.name for package in found}
