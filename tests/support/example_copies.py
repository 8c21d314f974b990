"""Run the commands of a page in a shortened copy of examples/."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from support.paths import ROOT, SCRIPTS

__all__ = ["EXAMPLES", "SCRIPTS", "copy_examples", "project_folders", "run_script"]

EXAMPLES = ROOT / "examples"


def project_folders() -> dict[str, Path]:
    """The folders with a train.py, by name: the examples, and the tests' further projects."""
    scripts = [*EXAMPLES.glob("*/train.py"), *SCRIPTS.glob("projects/*/train.py")]
    return {script.parent.name: script.parent for script in sorted(scripts)}


def copy_examples(clone: Path, rounds: int | None = None) -> Path:
    """Copy the examples to `clone`/examples. With `rounds`, studies also get a single seed."""
    downloads = ("node_modules", "base")
    generated = shutil.ignore_patterns("out", "data", "keys", "*.csv", "text.txt", *downloads)
    copy = shutil.copytree(EXAMPLES, clone / "examples", ignore=generated)
    shutil.copytree(EXAMPLES.parent / "proto", clone / "proto")
    for file in copy.glob("*/*.toml") if rounds else ():
        text = re.sub(r"(?m)^rounds = \d+$", f"rounds = {rounds}", file.read_text("utf-8"))
        file.write_text(re.sub(r"(?m)^seeds = \d+$", "seeds = 1", text), "utf-8")
    return copy


def run_script(script: str, directory: Path) -> str:
    """Run shell commands with comlad on the path, and return their output."""
    if os.name != "posix":
        pytest.skip("needs Linux or macOS: the commands are written for bash")
    done = subprocess.run(
        ["bash", "-euc", script],
        cwd=directory,
        env={**os.environ, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr or done.stdout
    return done.stdout
