"""The commands of docs/guides/own-model.md. Fine-tuning has fewer rounds, and needs the hub.

tests/deploy/hosts/test_fine_tuning_guide.py runs the commands with --hosts.
"""

import math
import os
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest
from support.cluster import summary_in
from support.document_text import code_blocks, read_page
from support.example_copies import copy_examples, run_script

pytestmark = [pytest.mark.integration, pytest.mark.long, pytest.mark.torch]

PAGE = read_page("docs/guides/own-model.md")
ATTACK = "--set devices.byzantine=1 --set attack.kind=sign-flip --out out/attacked"


def test_the_module_reaches_the_stated_accuracy_and_loads(tmp_path: Path) -> None:
    example = copy_examples(tmp_path) / "neural-network"
    (commands,) = [block for block in code_blocks(PAGE, "sh") if "net.toml" in block]
    (loading,) = [block for block in code_blocks(PAGE, "python") if "load_state_dict" in block]

    run_script(commands, tmp_path)

    assert 0.96 <= round(summary_in(example / "out/net")["accuracy"], 2) <= 0.98
    subprocess.run([sys.executable, "-c", loading], cwd=example, check=True)


def run_blocks(word: str, options: str, clone: Path) -> Path:
    """Run the blocks that contain `word` without and with an attacker; return their directory."""
    directory = copy_examples(clone) / "fine-tuning"
    blocks = [block for block in code_blocks(PAGE, "sh") if word in block]
    options += " --set rounds=2 --per-process 6"
    honest = f'comlad run "$@" {options}'
    function = f"run() {{ {honest}; {honest} {ATTACK} --engine inprocess; }}\n"
    script = function + "".join(blocks).replace("comlad run", "run")
    run_script(script, clone)
    return directory


@pytest.mark.timeout(600)
def test_perplexity_falls_and_is_the_same_without_comlad(tmp_path: Path) -> None:
    directory = run_blocks(".txt", "--set local.steps=2", tmp_path)
    program = read_page("examples/fine-tuning/perplexity.py")

    # Without the module site, Python does not find an editable installation.
    check = "import importlib.util; assert not importlib.util.find_spec('comlad')\n"
    printed = subprocess.check_output(
        [sys.executable, "-S", "-c", check + program],
        cwd=directory,
        env={**os.environ, "PYTHONPATH": sysconfig.get_path("purelib")},
    )

    summaries = [summary_in(directory / "out" / name) for name in ("notes", "attacked")]
    assert float(printed) == pytest.approx(summaries[0]["metrics"]["perplexity"], rel=1e-4)
    for summary in summaries:
        assert summary["metrics"]["perplexity"] < math.exp(summary["loss"]["initial"])


@pytest.mark.timeout(600)
def test_loss_of_images_falls(tmp_path: Path) -> None:
    directory = run_blocks("comlad run images.toml", "", tmp_path)

    for name in ("images", "attacked"):
        loss = summary_in(directory / "out" / name)["loss"]
        assert loss["final"] < loss["initial"]
