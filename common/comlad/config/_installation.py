"""Advice on how to add a missing package to the environment in which comlad runs.

`pip install` reaches only the active environment. uv and pipx keep each tool in its own
environment, uvx and `pipx run` use temporary ones, and the Docker image is read-only. comlad is not
on PyPI, so advice that reinstalls it names the source from which it was installed.
"""

import json
import re
import sys
import tomllib
from collections.abc import Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import Literal

from comlad.system.paths import shell_command

_Installer = Literal["image", "pipx", "pipx run", "uv tool", "uvx", "uv run", "uv pip", "pip"]

_LAB_PACKAGES = {"matplotlib", "rich", "scikit-learn", "scipy", "shtab", "tensorboardX", "uv"}
_PYTORCH_CPU_INDEX = "https://download.pytorch.org/whl/cpu"


def install_advice(*packages: str) -> str:
    """Say how to install packages, such as "run pipx inject comlad rich", to end an error message.

    Args:
        packages: The names that pip knows, such as "scikit-learn".
    """
    installer = _installer()
    match installer:
        case "image":
            return f"add {' '.join(packages)} to the build argument PACKAGES, and rebuild the image"
        case "pipx":
            return f"run {shell_command('pipx', 'inject', Path(sys.prefix).name, *packages)}"
        case "uvx" | "pipx run" | "uv run":
            return _temporary_environment_advice(installer, packages)
        case "uv tool":
            return f"run {_uv_tool_command(packages)}"
        case "uv pip":
            advice = f"run {_uv_pip_command(packages)}"
        case "pip":
            advice = f"run {_pip_command(packages)}"

    if packages == ("torch",):
        advice += f" (for the smaller CPU build, add --index-url {_PYTORCH_CPU_INDEX})"
    return advice


def _installer() -> _Installer:
    """Recognize the program that manages this environment by the files that it leaves."""
    environment = Path(sys.prefix).resolve()
    if (environment / "container-image").exists():  # created by deploy/docker/Dockerfile
        return "image"
    if (environment / "pipx_metadata.json").exists():
        return "pipx" if environment.parent.name == "venvs" else "pipx run"
    if (environment / "uv-receipt.toml").exists():
        return "uv tool"

    # Temporary environments are in versioned directories of uv's cache.
    if re.fullmatch(r"archive-v\d+", environment.parent.name):
        return "uvx"
    if re.fullmatch(r"builds-v\d+", environment.parent.name):
        return "uv run"
    return "uv pip" if _installation_record("INSTALLER").strip() == "uv" else "pip"


def _temporary_environment_advice(installer: _Installer, packages: Sequence[str]) -> str:
    """Say how to change the command that creates the environment."""
    source = _source(extras=["lab"])
    if installer == "uv run" or not source or not _LAB_PACKAGES.issuperset(packages):
        return f"start the command with {installer} {shell_command(*_with_options(packages))}"

    source_option = "--from" if installer == "uvx" else "--spec"
    program = Path(sys.argv[0]).name
    if not program.startswith("comlad-"):
        program = "comlad"
    return f"start the command with {installer} {shell_command(source_option, source, program)}"


def _uv_tool_command(packages: Sequence[str]) -> str:
    """Build the command that reinstalls the tool with its current extras and further packages."""
    receipt = tomllib.loads(Path(sys.prefix, "uv-receipt.toml").read_text("utf-8"))
    tool, *additions = receipt["tool"]["requirements"]

    extras = set(tool.get("extras", []))
    other_packages = [package for package in packages if package not in _LAB_PACKAGES]
    if len(other_packages) < len(packages):
        extras.add("lab")

    source = _source(sorted(extras))
    if additions or tool["name"] != "comlad" or not source:
        return _uv_pip_command(packages)  # a reinstallation would remove the user's other packages

    options = _with_options(other_packages)
    if "editable" in tool:
        options.append("--editable")
    return shell_command("uv", "tool", "install", *options, source)


def _uv_pip_command(packages: Sequence[str]) -> str:
    return shell_command("uv", "pip", "install", *packages, "--python", sys.executable)


def _pip_command(packages: Sequence[str]) -> str:
    if find_spec("pip") is None:
        return shell_command("pip", "--python", sys.executable, "install", *packages)
    return shell_command(sys.executable, "-m", "pip", "install", *packages)


def _source(extras: Sequence[str]) -> str:
    """Return a requirement for comlad's directory, wheel or repository, or "" if it is unknown."""
    record = _installation_record("direct_url.json")
    if not record:
        return ""

    origin = json.loads(record)
    url = origin["url"]
    if repository := origin.get("vcs_info"):
        revision = repository.get("requested_revision", repository["commit_id"])
        url = f"{repository['vcs']}+{url}@{revision}"

    name = f"comlad[{','.join(extras)}]" if extras else "comlad"
    return f"{name} @ {url}"


def _installation_record(name: str) -> str:
    """Read a file that the installer wrote next to comlad's metadata; "" if there is none."""
    from importlib import metadata

    try:
        return metadata.distribution("comlad").read_text(name) or ""
    except metadata.PackageNotFoundError:
        return ""


def _with_options(packages: Sequence[str]) -> list[str]:
    return [word for package in packages for word in ("--with", package)]
