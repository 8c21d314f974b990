"""The commands of the federation guide work on its example, and print the output that it shows."""

import re
import tomllib
from pathlib import Path

import pytest
import tomli_w
from support.cluster import PATIENCE_S, free_address, summary_in
from support.document_text import code_blocks, read_page
from support.example_copies import copy_examples, run_script
from support.page_hosts import follow

from comlad.rounds.stages.failure import FailureReason

PAGE = read_page("docs/guides/federation.md")
DEVICE_TABLE = """\
                         rounds     last  claimed            script             relative  relative
device  name            counted  counted  samples  weight   version  influence      norm  distance
     0  Lyon                 60       59      100      6%  443baed1          ?       0.7       1.0
     1  Oslo                 60       59      200     11%  443baed1          ?       0.9       1.0
     2  Kyoto  retired       40       39      300          443baed1          ?       1.5       1.7
     3  Porto                60       59      400     22%  443baed1          ?       1.0       0.7
     4  Quito                60       59      500     28%  443baed1          ?       1.5       1.3
     5  Accra                20       59      600     33%  443baed1          ?       1.6       1.2
"""


def block_with(language: str, text: str) -> str:
    (block,) = [block for block in code_blocks(PAGE, language) if text in block]
    return block


def write_files(example: Path) -> None:
    """Save the experiment with the changed sites as changed.toml."""
    experiment = tomllib.loads((example / "experiment.toml").read_text("utf-8"))
    experiment["devices"] |= tomllib.loads(block_with("toml", "retired"))["devices"]
    (example / "changed.toml").write_text(tomli_w.dumps(experiment))


@pytest.mark.long
@pytest.mark.integration
def test_the_commands_run_the_example(tmp_path: Path) -> None:
    example = copy_examples(tmp_path) / "federation"
    write_files(example)
    walkthrough, _, _ = PAGE.partition("\n## Assign data shards\n")
    steps = [*code_blocks(walkthrough, "sh"), "comlad report out/first\n"]
    steps.insert(steps.index(block_with("sh", "--invite ")), "mv changed.toml experiment.toml\n")
    wide_terminal = "export COLUMNS=120\n"  # a narrow one splits the device table
    script = "".join([wide_terminal, *steps, "kill $(jobs -p)\nwait\n"])
    script = script.replace("0.0.0.0", "127.0.0.1")

    with follow(tmp_path, ".", script, int(free_address().rpartition(":")[2])) as process:
        output, log = process.communicate(timeout=5 * PATIENCE_S)

    assert process.returncode == 0, log
    assert block_with("text", "retired device 2") in log
    # The influence is estimated from secretly drawn rounds.
    assert DEVICE_TABLE in re.sub(r"(?<=443baed1) +\d+%", "          ?", output)
    assert "accuracy 0.9" in output.partition("federation: 0 rounds")[2].splitlines()[1]
    history = summary_in(example / "out/first")["script_history"]
    assert [period["config"]["learning_rate"] for period in history] == [0.01, 0.001, 0.001]


@pytest.mark.long
@pytest.mark.integration
def test_the_commands_train_on_shards(tmp_path: Path) -> None:
    example = copy_examples(tmp_path) / "shards"

    run_script(block_with("sh", "examples/shards"), tmp_path)

    summary = summary_in(example / "out/shards")
    accuracy = summary["sites"]["metrics"]["accuracy"]
    assert "warnings" not in summary
    assert accuracy > 0.9
    # The page quotes the mean of three seeds, which differ by a few points.
    assert accuracy == pytest.approx(0.92, abs=0.03)


def test_explains_every_failure_reason() -> None:
    page = read_page("docs/guides/troubleshooting.md")

    assert [reason for reason in FailureReason if f"`{reason}`" not in page] == []
