"""The commands for PyTorch modules in docs/guides/own-model.md.

Fine-tuning has fewer rounds, and needs the hub.
tests/deploy/hosts/test_fine_tuning_guide.py runs the job with a language model.
"""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from support.cluster import summary_in
from support.document_text import code_blocks, read_page
from support.example_copies import SCRIPTS, copy_examples, run_script

pytestmark = [pytest.mark.integration, pytest.mark.long, pytest.mark.torch]

PAGE = read_page("docs/guides/own-model.md")
ATTACK = "--set devices.byzantine=1 --set attack.kind=sign-flip --out out/attacked"


def test_the_module_reaches_the_stated_accuracy_and_loads(tmp_path: Path) -> None:
    example = copy_examples(tmp_path) / "neural-network"
    (commands,) = [block for block in code_blocks(PAGE, "sh") if "net.toml" in block]
    (loading,) = [block for block in code_blocks(PAGE, "python") if "out/net/" in block]

    run_script(commands, tmp_path)

    assert 0.96 <= round(summary_in(example / "out/net")["accuracy"], 2) <= 0.98
    subprocess.run([sys.executable, "-c", loading], cwd=example, check=True)


def test_loss_of_images_falls(tmp_path: Path) -> None:
    directory = shutil.copytree(SCRIPTS / "vision", tmp_path / "vision")
    # Evaluating all 1,797 images would take longer than the training.
    honest = "comlad run images.toml --set rounds=2 --set evaluation.samples=200 --per-process 6"

    run_script(f"{honest}; {honest} {ATTACK} --engine inprocess", directory)

    for name in ("images", "attacked"):
        loss = summary_in(directory / "out" / name)["loss"]
        assert loss["final"] < loss["initial"]
    assert (directory / "out/images/fine-tuned/model.safetensors").exists()
