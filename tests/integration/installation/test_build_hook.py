"""The build hook that generates the protobuf code."""

import os
import runpy
from pathlib import Path

from support.paths import ROOT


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
