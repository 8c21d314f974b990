"""The commands with `--hosts` in the guides on bandwidth and studies."""

import json
from pathlib import Path

import pytest
from support.command_lines import commands_in
from support.document_text import code_blocks, read_page
from support.example_copies import copy_examples
from support.ssh_hosts import Bed

pytestmark = [pytest.mark.long, pytest.mark.integration]


@pytest.mark.parametrize("guide", ["measure-bandwidth", "studies"])
def test_run_on_four_hosts(guide: str, four_hosts: Bed, tmp_path: Path) -> None:
    directory = copy_examples(tmp_path, rounds=5) / "digits"
    script = "".join(code_blocks(read_page(f"docs/guides/{guide}.md"), "bash"))
    (command,) = (words for words in commands_in(script) if "--hosts" in words)

    done = four_hosts.laptop.comlad(*command[1:], cwd=directory)

    assert done.returncode == 0, done.stderr
    assert "one malicious host" not in done.stderr
    (results,) = directory.glob("out/*/results.json")
    for run in json.loads(results.read_text())["runs"]:
        assert run["failure"] is None
        assert ",".join(run["hosts"]) == four_hosts.names
