"""Installations with uv and pipx, on conda-forge's newest Python."""

import os
import re
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from support.clones import clone_working_tree
from support.cluster import SMALL, summary_in, write_experiment_file
from support.paths import ROOT

pytestmark = pytest.mark.installers

PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))
PYTHON_VERSIONS = re.findall(r"Python :: (3\.\d+)", "\n".join(PROJECT["project"]["classifiers"]))
# Without --python, uv would start every Python on the PATH to look for the target's version.
COMPILE = 'MACOSX_DEPLOYMENT_TARGET=14.0 uv pip compile --quiet --python "$UV_PYTHON"'
PLATFORMS = [
    "x86_64-manylinux_2_28",
    "aarch64-manylinux_2_28",
    "x86_64-apple-darwin",
    "aarch64-apple-darwin",
    "x86_64-pc-windows-msvc",
]


class Shell:
    """A user's shell in a new clone, with uv and pipx, but without an active environment."""

    def __init__(self, home: Path, *, whole: bool = False) -> None:
        self.clone = clone_working_tree(home / "my clone", whole=whole)
        tools = home / "tools"
        tools.mkdir()
        for name in ("uv", "uvx", "pipx"):
            (tools / name).symlink_to(Path(sys.executable).with_name(name))

        self.variables = os.environ | {
            "PATH": f"{home / 'bin'}:{tools}:{os.environ['PATH']}",
            "PIPX_HOME": str(home / "pipx"),
            "PIPX_BIN_DIR": str(home / "bin"),
            "PIPX_MAN_DIR": str(home / "man"),
            "UV_TOOL_DIR": str(home / "uv"),
            "UV_TOOL_BIN_DIR": str(home / "bin"),
            "UV_PYTHON": sys.executable,
        }
        for name in ("VIRTUAL_ENV", "MAKEFLAGS"):
            self.variables.pop(name, None)

    def run(self, script: str, status: int = 0) -> str:
        """Run commands, check their exit status, and return stdout and stderr."""
        done = subprocess.run(
            ["bash", "-euc", script],
            cwd=self.clone,
            env=self.variables,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
        )
        assert done.returncode == status, done.stdout
        return done.stdout


@pytest.fixture
def shell(tmp_path: Path) -> Shell:
    return Shell(tmp_path)


@pytest.fixture
def conda_python(tmp_path: Path) -> Path:
    """conda-forge's newest Python, which lacks some of the constants that other builds have."""
    installers = [name for name in ("micromamba", "conda") if shutil.which(name)]
    if not installers:
        pytest.skip("NOT TESTED: conda-forge's Python. Install micromamba or conda")

    prefix = tmp_path / "conda"
    options = ["--quiet", "--yes", "--override-channels", "--channel", "conda-forge"]
    subprocess.run([installers[0], "create", *options, "--prefix", prefix, "python"], check=True)
    return prefix / "bin" / "python"


def test_uv_and_conda_python_train_over_an_emulated_link(shell: Shell, conda_python: Path) -> None:
    shell.variables["UV_PYTHON"] = str(conda_python)
    # Devices tune their sockets only if the round-trip time is at least 1 ms.
    distant = {"devices": {"count": 1}, "network": {"profile": "cable"}}
    write_experiment_file(shell.clone, SMALL | distant)

    shell.run("uv sync")
    shell.run("uv run comlad run small.toml --out out/link")
    shell.run("uv run comlad demo --rounds 2 --out out/demo")
    # A training script talks to its device through `multiprocessing`, which changes with Python.
    shell.run(
        """cd examples/scikit-learn
        uv run comlad run experiment.toml --engine inprocess --set rounds=2"""
    )

    assert summary_in(shell.clone / "out/link")["rounds"] == SMALL["rounds"]
    assert (shell.clone / "out/demo/curves.png").exists()


def test_the_readmes_commands_work_without_make(tmp_path: Path) -> None:
    shell = Shell(tmp_path, whole=True)
    shell.variables["HOME"] = str(tmp_path)
    # pytest imports all test modules, but runs only one of them.
    shell.variables["PYTEST_ADDOPTS"] = "-k test_readme.py"
    shell.variables.pop("COMLAD_TEST_STRICT", None)  # optional packages are missing
    demo, tests = re.findall(r"`(uv run [^`]+)`", (ROOT / "README.md").read_text("utf-8"))

    shell.run(demo)
    installed = shell.run("uv pip list --quiet --python .venv --format=freeze")
    output = shell.run(tests)

    needed = shell.run(f"{COMPILE} pyproject.toml --extra lab --no-annotate --no-header")
    assert names_in(installed) == names_in(needed) | {"comlad"}
    assert (shell.clone / "out/demo/curves.png").exists()
    assert re.search(r"\d+ passed", output)


def names_in(requirements: str) -> set[str]:
    """The normalized names of the packages in lines such as "numpy==2.4.6"."""
    return {canonicalize_name(name) for name in re.findall(r"(?m)^(\S+)==", requirements)}


def test_make_adds_pip_to_an_environment_from_uv(shell: Shell) -> None:
    shell.run("uv venv")

    shell.run("make .venv/.python PYTHON=false")

    shell.run(".venv/bin/python -m pip --version")


@pytest.mark.parametrize("platform", PLATFORMS)
def test_the_pins_have_wheels_for_the_oldest_and_newest_python(shell: Shell, platform: str) -> None:
    (shell.clone / "build.txt").write_text("\n".join(PROJECT["build-system"]["requires"]))
    wheels = f"{COMPILE} --only-binary :all: --python-platform {platform}"

    for version in (PYTHON_VERSIONS[0], PYTHON_VERSIONS[-1]):
        resolve = f"{wheels} --python-version {version}"
        shell.run(f"{resolve} build.txt")
        shell.run(f"{resolve} pyproject.toml --extra lab --group dev --constraints constraints.txt")


def test_an_intel_mac_gets_wheels_without_the_pins(shell: Shell) -> None:
    """Installers select the newest allowed version of a package, even if it needs a compiler."""
    resolve = f"{COMPILE} --python-platform x86_64-apple-darwin"

    shell.run(f"{resolve} pyproject.toml --extra lab --group dev --output-file newest.txt")

    shell.run(f"{resolve} newest.txt --only-binary :all:")


@pytest.mark.skipif(
    sys.version_info >= (3, 15), reason="NOT APPLICABLE: the older protoc has no wheels"
)
def test_the_pinned_protoc_generates_the_messages_of_the_oldest(shell: Shell) -> None:
    """The build hook relies on this when it lowers the required version of protobuf."""
    requirements = [Requirement(text) for text in PROJECT["build-system"]["requires"]]
    (pinned,) = (each.specifier for each in requirements if each.name == "grpcio-tools")
    oldest = "==1.80.0"  # its protoc matches the oldest allowed protobuf

    outputs = []
    for pin in (oldest, pinned):
        protoc = f"uvx --quiet --from grpcio-tools{pin} python -m grpc_tools.protoc"
        shell.run(f"{protoc} -Iproto --python_out=. proto/comlad/v1/*.proto")
        code = shell.run("cat comlad/v1/*_pb2.py")
        outputs.append(re.sub(r"(?m)^(# Protobuf Python Version: .*| +\d+,)$", "", code))

    assert len(set(outputs)) == 1


@pytest.mark.parametrize(
    ("install", "program", "remedy"),
    [
        (":", "uvx --from . comlad", "uvx --with shtab --from . comlad completion bash"),
        (":", "pipx run --spec . comlad", 'pipx run --spec ".[lab]" comlad completion bash'),
        ("uv tool install .", "comlad", "uv tool install --with shtab .; comlad completion bash"),
        ("pipx install .", "comlad", "pipx inject comlad shtab; comlad completion bash"),
        (
            "uv venv; uv pip install --python .venv .",
            ".venv/bin/comlad",
            "uv pip install --python .venv shtab; .venv/bin/comlad completion bash",
        ),
    ],
    ids=["uvx", "pipx run", "uv tool", "pipx", "uv pip"],
)
def test_the_guides_commands_install_a_missing_package(
    shell: Shell, install: str, program: str, remedy: str
) -> None:
    shell.run(install)
    error = shell.run(f"{program} completion bash", status=2)

    assert re.search(r"requires shtab; .*troubleshooting\.md", error)
    assert "complete " in shell.run(remedy)
