"""The commands of the federation guide work on its example, and print the output that it shows."""

import tomllib
from pathlib import Path

import pytest
import tomli_w
from support.cluster import PATIENCE_S, free_address, summary_in
from support.document_text import code_blocks, read_page
from support.example_copies import copy_examples
from support.page_hosts import follow

from comlad.rounds.stages import FailureReason

PAGE = read_page("docs/guides/federation.md")


def block_with(language: str, text: str) -> str:
    (block,) = [block for block in code_blocks(PAGE, language) if text in block]
    return block


def write_files(example: Path) -> None:
    """Save the guide's study, and as changed.toml the experiment with the changed sites."""
    (example / "rates.toml").write_text(block_with("toml", "[axis.rate]"))
    experiment = tomllib.loads((example / "experiment.toml").read_text("utf-8"))
    experiment["devices"] |= tomllib.loads(block_with("toml", "retired"))["devices"]
    (example / "changed.toml").write_text(tomli_w.dumps(experiment))


@pytest.mark.long
@pytest.mark.integration
def test_the_commands_run_the_example(tmp_path: Path) -> None:
    example = copy_examples(tmp_path) / "federation"
    write_files(example)
    # The trial starts the sites, in place of the command for a real site.
    trial, _, *steps = code_blocks(PAGE, "sh")
    steps.insert(steps.index(block_with("sh", "--invite ")), "mv changed.toml experiment.toml\n")
    wide_terminal = "export COLUMNS=120\n"  # a narrow one splits the device table
    script = "".join([wide_terminal, trial, *steps, "kill $(jobs -p)\nwait\n"])
    script = script.replace("0.0.0.0", "127.0.0.1")

    with follow(tmp_path, ".", script, int(free_address().rpartition(":")[2])) as process:
        output, log = process.communicate(timeout=5 * PATIENCE_S)

    assert process.returncode == 0, log
    assert block_with("text", "retired device 2") in log
    assert block_with("text", "Accra") in output
    assert "accuracy 0.9" in output.partition("federation: evaluation only")[2].splitlines()[2]
    assert len(list((example / "out/rates/runs").rglob("summary.json"))) == 2
    history = summary_in(example / "out/first")["script_history"]
    assert [period["config"]["learning_rate"] for period in history] == [0.01, 0.001, 0.001]


def test_explains_every_failure_reason() -> None:
    page = read_page("docs/guides/broken-sites.md")

    assert [reason for reason in FailureReason if f"`{reason}`" not in page] == []
