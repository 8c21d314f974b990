""".ci/run with stub make targets, and the digests that let it skip stages."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

ROOT = Path(__file__).parents[1]
OPTIONAL = ["timm", "flower", "nvflare"]
ALWAYS = [
    "install-dev",
    "docs",
    "check",
    "cluster-test",
    "test",
    "install-test",
    "install-examples",
    "examples-test",
    "torch-test",
    "long-test",
]
STUBS = {
    "make": 'case $* in *-digest) echo current ;; *) echo "ran $1"; [ "$1" != "$FAILING" ] ;; esac',
    "id": "echo 1000",  # only root installs packages and starts services
    "docker": "true",
    "actionlint": "true",
    "micromamba": "true",
}


class TestRun:
    @pytest.fixture(autouse=True)
    def clone(self, tmp_path: Path) -> None:
        self.ci = shutil.copytree(ROOT / ".ci", tmp_path / "clone" / ".ci")
        for stage in OPTIONAL:
            (self.ci / "passed" / stage).write_text("current\n")

        for name, script in STUBS.items():
            (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
            (tmp_path / name).chmod(0o755)
        self.path = f"{tmp_path}:{os.environ['PATH']}"

    def run(self, *options: str, failing: str = "") -> tuple[int, list[str]]:
        """Return the exit status, and the sorted targets whose output was printed."""
        done = subprocess.run(
            ["bash", self.ci / "run", *options],
            env=os.environ | {"PATH": self.path, "FAILING": failing},
            capture_output=True,
            text=True,
            check=False,
        )
        return done.returncode, sorted(re.findall(r"(?m)^ran (.*)", done.stdout))

    def test_skips_stages_that_passed_with_the_same_inputs(self) -> None:
        assert self.run() == (0, sorted(ALWAYS))

    @pytest.mark.long
    def test_runs_stages_with_an_outdated_or_missing_digest(self) -> None:
        (self.ci / "passed" / "timm").write_text("outdated\n")
        (self.ci / "passed" / "flower").unlink()

        assert self.run() == (0, sorted([*ALWAYS, "timm-test", "flower-test"]))

    @pytest.mark.long
    def test_all_runs_the_same_targets_as_the_workflow(self) -> None:
        workflow = yaml.safe_load((ROOT / ".github/workflows/ci.yml").read_text("utf-8"))
        jobs = workflow["jobs"]["linux"]["strategy"]["matrix"]["include"]
        hosted = {target for job in jobs for target in job["targets"].split()}

        status, targets = self.run("--all")

        assert status == 0
        assert set(targets) - hosted == {"install-dev", "install-examples"}
        assert hosted - set(targets) == {"demo", "dist"}

    @pytest.mark.sampled
    @pytest.mark.parametrize("target", ["check", "cluster-test", "examples-test", "long-test"])
    def test_continues_after_a_failure_and_then_fails(self, target: str) -> None:
        assert self.run(failing=target) == (1, sorted(ALWAYS))

    def test_stops_if_the_first_installation_fails(self) -> None:
        assert self.run(failing="install-dev") == (1, ["install-dev"])


class TestDigest:
    @pytest.fixture(autouse=True)
    def clone(self, tmp_path: Path) -> None:
        self.root = tmp_path
        ignored = shutil.ignore_patterns("__pycache__")
        for name in (".ci", "common", "docs/guides", "examples/nvflare", "tests/comlad"):
            shutil.copytree(ROOT / name, tmp_path / name, ignore=ignored)
        for name in ("pyproject.toml", "tests/rule_tables.py"):
            shutil.copy(ROOT / name, tmp_path / name)

    def digests(self, version: str = "1") -> dict[str, bytes]:
        script = [sys.executable, str(self.root / ".ci/digest.py")]
        return {stage: subprocess.check_output([*script, stage, version]) for stage in OPTIONAL}

    @pytest.mark.long
    @pytest.mark.parametrize(
        ("file", "stages"),
        [
            ("common/comlad/aggregation/__init__.py", ["flower", "nvflare"]),
            ("common/comlad/problems/_pytorch/images.py", ["timm"]),
            ("common/comlad/wire/__init__.py", []),
        ],
    )
    def test_changes_only_with_the_files_of_the_stage(self, file: str, stages: list[str]) -> None:
        before = self.digests()

        with (self.root / file).open("a") as source:
            source.write("\n")

        after = self.digests()
        assert [stage for stage in OPTIONAL if before[stage] != after[stage]] == stages

    @pytest.mark.long
    def test_changes_with_the_pinned_versions(self) -> None:
        assert set(self.digests("1").values()).isdisjoint(self.digests("2").values())
