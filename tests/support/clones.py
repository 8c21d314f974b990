"""Copies of the repository, as a user's git would check them out."""

import os
import shutil
import subprocess
from pathlib import Path
from tempfile import TemporaryDirectory

from support.paths import ROOT


def clone_working_tree(
    target: Path, *, umask: int = 0o022, autocrlf: bool = False, whole: bool = False
) -> Path:
    """Check out the tracked files, with uncommitted changes; docs/ and tests/ only if `whole`."""
    pathspec = ["."] if whole else [".", ":!docs", ":!tests"]
    listing = subprocess.check_output(["git", "ls-files", *pathspec], cwd=ROOT, text=True)

    # A separate repository applies .gitattributes and leaves the user's index alone.
    with TemporaryDirectory() as repository:
        for name in listing.splitlines():
            Path(repository, name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, Path(repository, name))

        checkout = ["checkout-index", "--all", f"--prefix={target}{os.sep}"]
        for words in (["init"], ["add", "--force", "."], checkout):
            command = ["git", "-c", f"core.autocrlf={autocrlf}", *words]
            subprocess.run(command, cwd=repository, umask=umask, capture_output=True, check=True)
    return target
