"""The guides on training print the output that they show."""

import re
import shlex
import tomllib
from pathlib import Path

import pytest
from support.document_text import code_blocks, read_page
from support.example_copies import copy_examples

from comlad.algorithms.aggregation import Aggregation
from comlad_cli.main import main


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "block", "output", "folder"),
    [
        ("quickstart", 0, 0, "digits"),
        ("guides/troubleshooting", 0, 0, "digits"),
    ],
)
def test_commands_print_the_sample_output(  # noqa: PLR0917
    name: str,
    block: int,
    output: int,
    folder: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    page = read_page(f"docs/{name}.md")
    monkeypatch.chdir(copy_examples(tmp_path) / folder)
    script = code_blocks(page, "sh")[block].removeprefix(f"cd examples/{folder}\n")

    for line in script.replace("\\\n", "").splitlines():
        _, command, *arguments = shlex.split(line)
        main([command, *arguments, *["--engine", "inprocess"] * (command == "run")])

    printed = "".join(capsys.readouterr())
    shown = code_blocks(page, "text")[output].splitlines()
    stable = [line for line in shown if not re.search(r"engine|tcp| in [\d.]+ s", line)]
    assert stable
    assert [line for line in stable if line not in printed] == []


def test_the_recommended_weighted_aggregator_needs_no_tolerance() -> None:
    blocks = code_blocks(read_page("docs/guides/own-model.md"), "toml")
    (table,) = [block for block in blocks if block.startswith("[aggregator]")]

    assert not Aggregation.of(tomllib.loads(table)["aggregator"]).uses_f
