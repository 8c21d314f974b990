"""The commands of docs/guides/fine-tuning.md, with fewer rounds. Needs the model hub."""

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

PAGE = read_page("docs/guides/fine-tuning.md")


def run_blocks(word: str, options: str, clone: Path) -> Path:
    """Run the blocks that contain `word` with more options, and return their directory."""
    directory = copy_examples(clone) / "fine-tuning"
    blocks = [block for block in code_blocks(PAGE, "sh") if word in block]
    options += " --set rounds=2 --per-process 6"
    script = f'run() {{ comlad run "$@" {options}; }}\n' + "".join(blocks).replace(
        "comlad run", "run"
    )
    run_script(script, clone if "cd examples" in script else directory)
    return directory


@pytest.mark.timeout(600)
def test_perplexity_falls_and_is_the_same_without_comlad(tmp_path: Path) -> None:
    directory = run_blocks(".txt", "--set local.steps=2", tmp_path)

    # Without the module site, Python does not find an editable installation.
    check = "import importlib.util; assert not importlib.util.find_spec('comlad')\n"
    printed = subprocess.check_output(
        [sys.executable, "-S", "-c", check + code_blocks(PAGE, "python")[0]],
        cwd=directory,
        env={**os.environ, "PYTHONPATH": sysconfig.get_path("purelib")},
    )

    summaries = [summary_in(directory / "out" / name) for name in ("notes", "attacked")]
    assert float(printed) == pytest.approx(summaries[0]["metrics"]["perplexity"], rel=1e-4)
    for summary in summaries:
        assert summary["metrics"]["perplexity"] < math.exp(summary["loss"]["initial"])


@pytest.mark.timeout(600)
def test_loss_of_images_falls(tmp_path: Path) -> None:
    from scripts import tiny_models

    model = tiny_models.save("vit", tmp_path / "vit")

    directory = run_blocks("comlad run images.toml", f"--set problem.model={model}", tmp_path)

    for name in ("images", "images-attacked"):
        loss = summary_in(directory / "out" / name)["loss"]
        assert loss["final"] < loss["initial"]
