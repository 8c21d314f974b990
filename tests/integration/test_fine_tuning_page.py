"""The commands of docs/guides/fine-tuning.md, with fewer rounds and processes. Needs the model hub."""

import math
import os
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest
from cluster import summary_in
from document_text import code_blocks, files_in

pytestmark = [pytest.mark.integration, pytest.mark.long, pytest.mark.torch]

PAGE = (Path(__file__).parents[2] / "docs/guides/fine-tuning.md").read_text("utf-8")


def run_blocks(word: str, options: str, directory: Path) -> None:
    """Run the blocks of commands that have a word, with more options for `comlad run`."""
    for name, text in files_in(PAGE).items():
        (directory / name).write_text(text)
    blocks = [block for block in code_blocks(PAGE, "sh") if word in block]
    options += " --set rounds=2 --per-process 6"
    script = f'run() {{ comlad run "$@" {options}; }}\n' + "".join(blocks).replace(
        "comlad run", "run"
    )
    variables = {**os.environ, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    subprocess.run(["bash", "-euc", script], cwd=directory, env=variables, check=True)


@pytest.mark.timeout(600)
def test_perplexity_falls_and_is_the_same_without_comlad(tmp_path: Path) -> None:
    run_blocks(".txt", "--set local.steps=2", tmp_path)

    # Without the module site, Python does not find an editable installation.
    check = "import importlib.util; assert not importlib.util.find_spec('comlad')\n"
    printed = subprocess.check_output(
        [sys.executable, "-S", "-c", check + code_blocks(PAGE, "python")[0]],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": sysconfig.get_path("purelib")},
    )

    summaries = [summary_in(tmp_path / "out" / name) for name in ("notes", "attacked")]
    assert float(printed) == pytest.approx(summaries[0]["metrics"]["perplexity"], rel=1e-4)
    for summary in summaries:
        assert summary["metrics"]["perplexity"] < math.exp(summary["loss"]["initial"])


@pytest.mark.timeout(600)
def test_loss_of_images_falls(tmp_path: Path) -> None:
    import tiny_models

    model = tiny_models.save("vit", tmp_path / "vit")

    run_blocks("comlad run images.toml", f"--set problem.model={model}", tmp_path)

    for name in ("images", "images-attacked"):
        loss = summary_in(tmp_path / "out" / name)["loss"]
        assert loss["final"] < loss["initial"]
