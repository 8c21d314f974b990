"""The wheels that replace a package index on the laptop of an SSH test bed."""

import hashlib
import subprocess
import sys
import tomllib
from functools import cache
from importlib.metadata import distributions, version
from pathlib import Path

from filelock import FileLock

from support.paths import ROOT


@cache
def wheel_directory() -> Path:
    """Download the installed versions of comlad's dependencies.

    pip uses the index that it is configured for. The wheels are kept in out/ for later runs.
    """
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    requirements = [*project["dependencies"], *project["optional-dependencies"]["lab"]]
    installed = {each.name for each in distributions()} - {"comlad"}
    pins = "\n".join(f"{name}=={version(name)}" for name in sorted(installed))

    directory = ROOT / "out/test-wheels"
    directory.mkdir(parents=True, exist_ok=True)
    digest = hashlib.sha256(repr((requirements, pins, sys.version)).encode()).hexdigest()
    marker = directory / f"{digest}.done"
    with FileLock(directory / "lock"):
        if not marker.exists():
            constraints = directory / "constraints.txt"
            constraints.write_text(pins)
            options = ["--only-binary=:all:", f"--dest={directory}"]
            command = [sys.executable, "-m", "pip", "download", "--quiet", *options]
            command += [f"--constraint={constraints}", *requirements]
            done = subprocess.run(command, capture_output=True, text=True, check=False)
            assert done.returncode == 0, done.stderr
            marker.touch()
    return directory
