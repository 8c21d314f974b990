"""CONTRIBUTING.md refers to things that exist, and its example runs."""

import re
import shlex
from pathlib import Path

import pytest
from docs.site.pages import ROOT

from comlad_cli.main import main

PAGE = (ROOT / "CONTRIBUTING.md").read_text("utf-8")
SOURCE_ROOTS = ("common", "server", "device", "deploy", "cli", "tests")


def test_names_only_existing_targets_modules_and_lists() -> None:
    makefile = (ROOT / "Makefile").read_text("utf-8")
    sources = [path for top in SOURCE_ROOTS for path in (ROOT / top).rglob("*.py")]
    code = makefile + "".join(path.read_text("utf-8") for path in sources)

    for target in re.findall(r"(?:`|^)make (?!results-)([a-z-]+)", PAGE, re.MULTILINE):
        assert f"\n{target}:" in makefile, target
    for file in re.findall(r"`([\w/.]+\.py)`", PAGE):
        assert any(path.as_posix().endswith(f"/{file}") for path in sources), file
    for name in re.findall(r"`([A-Z_]+)`", PAGE):
        assert name in code, name


@pytest.mark.long
def test_the_example_runs(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
    caplog: pytest.LogCaptureFixture,
) -> None:
    (command,) = re.findall(r"^\.venv/bin/comlad (.*)", PAGE.replace("\\\n", ""), re.MULTILINE)
    monkeypatch.chdir(ROOT)

    main([*shlex.split(command), "--out", str(tmp_path / "out")])

    assert (capfd.readouterr().err, caplog.text) == ("", "")
