""".ci/run with stub make targets."""

import os
import re
import runpy
import shutil
import subprocess
from pathlib import Path

import pytest
import yaml

ROOT = Path(__file__).parents[2]
TARGETS = [
    "install-dev",
    "docs",
    "check",
    "cluster-test",
    "test",
    "install-test",
    "install-examples",
    "examples-test",
    "torch-test",
    "timm-test",
    "flower-test",
    "nvflare-test",
    "long-test",
]
STUBS = {
    "make": (
        'echo "start $1" >>"$EVENTS"; echo "ran $1"; echo "end $1" >>"$EVENTS"; '
        '[ "$1" != "$FAILING" ]'
    ),
    "id": "echo 1000",  # only root installs packages and starts services
    "docker": "true",
    "actionlint": "true",
    "micromamba": "true",
}


class TestRun:
    @pytest.fixture(autouse=True)
    def clone(self, tmp_path: Path) -> None:
        self.ci = shutil.copytree(ROOT / ".ci", tmp_path / "clone" / ".ci")
        self.events = tmp_path / "events"

        for name, script in STUBS.items():
            (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
            (tmp_path / name).chmod(0o755)
        self.path = f"{tmp_path}:{os.environ['PATH']}"

    def run(self, failing: str = "") -> tuple[int, list[str]]:
        """Return the exit status, and the sorted targets whose output was printed."""
        done = subprocess.run(
            ["bash", self.ci / "run"],
            env=os.environ | {"PATH": self.path, "FAILING": failing, "EVENTS": str(self.events)},
            capture_output=True,
            text=True,
            check=False,
        )
        return done.returncode, sorted(re.findall(r"(?m)^ran (.*)", done.stdout))

    def test_runs_every_stage_and_nothing_next_to_the_long_tests(self) -> None:
        assert self.run() == (0, sorted(TARGETS))

        events = self.events.read_text().splitlines()
        assert events[-2:] == ["start long-test", "end long-test"]

    @pytest.mark.long
    def test_runs_the_same_targets_as_the_workflow(self) -> None:
        workflow = yaml.safe_load((ROOT / ".github/workflows/ci.yml").read_text("utf-8"))
        jobs = workflow["jobs"]["linux"]["strategy"]["matrix"]["include"]
        hosted = {target for job in jobs for target in job["targets"].split()}

        status, targets = self.run()

        assert status == 0
        assert set(targets) - hosted == {"install-dev", "install-examples"}
        assert hosted - set(targets) == {"demo", "dist"}

    @pytest.mark.sampled
    @pytest.mark.parametrize(
        "target", ["check", "cluster-test", "examples-test", "timm-test", "long-test"]
    )
    def test_continues_after_a_failure_and_then_fails(self, target: str) -> None:
        assert self.run(failing=target) == (1, sorted(TARGETS))

    def test_stops_if_the_first_installation_fails(self) -> None:
        assert self.run(failing="install-dev") == (1, ["install-dev"])


def test_an_installation_rewrites_only_the_generated_modules_that_changed(tmp_path: Path) -> None:
    """Some stages install comlad while other stages import it."""
    copy_changed = runpy.run_path(str(ROOT / "proto/hatch_build.py"))["copy_changed"]
    for name in ("old", "new"):
        package = tmp_path / name / "comlad/v1"
        package.mkdir(parents=True)
        (package / "same_pb2.py").write_text("same")
        (package / "changed_pb2.py").write_text(name)
    installed = tmp_path / "old/comlad/v1"
    os.utime(installed / "same_pb2.py", (0, 0))

    copy_changed(tmp_path / "new", tmp_path / "old")

    assert (installed / "same_pb2.py").stat().st_mtime == 0
    assert (installed / "changed_pb2.py").read_text() == "new"
