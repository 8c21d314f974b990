"""`comlad completion`, tried in bash."""

import subprocess
from pathlib import Path

import pytest
from support.systems import needs_posix

from comlad_cli.main import completion_script


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("comlad stu", ["study"]),
        ("comlad run --eng", ["--engine"]),
        ("comlad run --engine in", ["inprocess"]),
        ("comlad run dig", ["digits", "digits.toml"]),
        ("comlad study digits.", ["digits.toml"]),
        ("comlad run digits.toml --out dig", ["digits"]),
    ],
)
@needs_posix("bash")
def test_completes_in_bash(line: str, expected: list[str], tmp_path: Path) -> None:
    (tmp_path / "digits.toml").touch()
    (tmp_path / "digits").mkdir()
    press_tab = f"""
        COMP_WORDS=({line}) COMP_CWORD={line.count(" ")}
        $(complete -p comlad | sed -E 's/.*-F ([^ ]+).*/\\1/')
        echo "${{COMPREPLY[@]}}"
    """

    script = completion_script("bash") + press_tab
    done = subprocess.run(
        ["bash"], input=script, cwd=tmp_path, capture_output=True, text=True, check=True
    )

    assert sorted(set(done.stdout.split())) == expected
