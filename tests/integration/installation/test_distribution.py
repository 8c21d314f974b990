"""The pinned versions, the wheel and the sdist."""

import json
import re
import subprocess
import sys
import tarfile
import tomllib
import venv
import zipfile
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from support.paths import ROOT

CONSTRAINTS = ROOT / "constraints.txt"


def test_the_constraints_pin_an_allowed_version_of_every_dependency_except_pytorch() -> None:
    file = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))
    lists = [file["project"]["dependencies"]]
    lists += [file["project"]["optional-dependencies"][name] for name in ("lab", "torch")]
    groups = ("dev", "checks", "docs", "release", "pretrained")
    lists += [file["dependency-groups"][name] for name in groups]
    lines = CONSTRAINTS.read_text("utf-8").splitlines()
    pins = [Requirement(line) for line in lines if not line.startswith("#")]  # not options or URLs

    for wanted in (Requirement(text) for texts in lists for text in texts):
        own = [pin.specifier for pin in pins if pin.name == canonicalize_name(wanted.name)]
        versions = [str(specifier).removeprefix("==") for specifier in own]
        assert bool(versions) == (wanted.name != "torch"), f"run make constraints for {wanted}"
        allowed = [each in wanted.specifier for each in versions]
        # A requirement with a marker does not restrict the pins for the other platforms.
        is_met = any(allowed) if wanted.marker else all(allowed)
        assert is_met, f"run make constraints: {wanted}"


def test_the_workflows_test_every_supported_python() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    workflows = "".join(file.read_text("utf-8") for file in ROOT.glob(".github/workflows/*.yml"))

    supported = re.findall(r"Python :: (3\.\d+)", "\n".join(project["classifiers"]))

    assert set(re.findall(r'python: "(.*)", stages: test', workflows)) == set(supported)


def test_the_generated_code_accepts_the_oldest_allowed_protobuf() -> None:
    project = (ROOT / "pyproject.toml").read_text("utf-8")
    (oldest,) = re.findall(r'"protobuf>=(\d+)\.(\d+)\.(\d+)', project)
    code = "".join(path.read_text("utf-8") for path in ROOT.glob("common/comlad/v1/*_pb2.py"))

    required = re.findall(r"Domain\.PUBLIC,\s+(\d+),\s+(\d+),\s+(\d+)", code)

    assert set(required) == {oldest}


def run(*command: object, cwd: Path) -> str:
    done = subprocess.run(
        [*map(str, command)], cwd=cwd, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def environment(directory: Path, *packages: object) -> Path:
    """Install packages into a new virtual environment, and return its bin directory."""
    venv.create(directory, symlinks=True)
    pip = sys.executable, "-m", "pip", "--python", directory
    run(*pip, "install", "--no-compile", "--constraint", CONSTRAINTS, *packages, cwd=directory)
    return directory / "bin"


@pytest.mark.long
def test_the_sdist_builds_a_complete_wheel_that_works_in_a_clean_environment(
    tmp_path: Path,
) -> None:
    tools = environment(tmp_path / "tools", "build", "twine")
    run(tools / "python", "-m", "build", "--outdir", "dist", ROOT, cwd=tmp_path)  # via the sdist
    (wheel,), (sdist,) = (tmp_path.glob(f"dist/*.{suffix}") for suffix in ("whl", "tar.gz"))

    run(tools / "twine", "check", "--strict", wheel, sdist, cwd=tmp_path)
    with zipfile.ZipFile(wheel) as built, tarfile.open(sdist) as sources:
        installed = set(built.namelist())
        packed = [Path(name) for name in sources.getnames()]
    packages = [f"{root}/comlad*" for root in ("common", "server", "device", "deploy", "cli")]
    tracked = run("git", "ls-files", *packages, cwd=ROOT).splitlines()
    assert {name.partition("/")[2] for name in tracked} - installed == set()
    assert {"LICENSE", "README.md", "training.proto"} <= {path.name for path in packed}
    assert not [path for path in packed if path.suffix in (".pem", ".key", ".pyc")]

    programs = environment(tmp_path / "user", wheel)  # without extras
    for name in ("comlad-server", "comlad-device", "comlad-byzantine"):
        assert "usage:" in run(programs / name, "--help", cwd=tmp_path)
    tables = "rounds=3\ndevices.count=3\nproblem.kind='quadratic'\nstep.learning_rate=0.1"
    (tmp_path / "run.toml").write_text(tables)
    summary = json.loads(run(programs / "comlad", "run", "run.toml", "--json", cwd=tmp_path))
    assert (summary["engine"], summary["rounds"]) == ("processes", 3)
