"""The LoRA job of docs/guides/own-model.md, in full, with a real model from the hub."""

import json
import os
import re
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest
from support.cluster import summary_in
from support.document_text import code_blocks, read_page
from support.example_copies import copy_examples, run_script
from support.host_environments import create_environment
from support.ssh_hosts import Bed

pytestmark = [
    pytest.mark.integration,
    pytest.mark.long,
    pytest.mark.torch,
    pytest.mark.timeout(2400),  # three hosts share this machine's cores
]

_, _, AFTER_HEADING = read_page("docs/guides/own-model.md").partition("## Fine-tune a language")
JOB, _, _ = AFTER_HEADING.partition("### Adapt the job")
PREPARE, TRAIN, EXPORT = code_blocks(JOB, "sh")
LOAD = code_blocks(JOB, "python")[-1]

# Continues LOAD, and prints the held-out loss without and with the adapter.
SCORE = """
import json, pathlib, torch, transformers

tokenizer = transformers.AutoTokenizer.from_pretrained("base")
tokens = tokenizer.encode(pathlib.Path("text.txt").read_text("utf-8"))
held_out = torch.tensor(tokens).unfold(0, 64, 64)[-16:]

with model.disable_adapter():
    base = model(held_out, labels=held_out).loss.item()
print(json.dumps([base, model(held_out, labels=held_out).loss.item()]))
"""


@pytest.fixture
def project(tmp_path: Path) -> Path:
    """A copy of the example with its model and text. Downloads run here: a bed has no internet."""
    directory = copy_examples(tmp_path) / "trainer-lora"
    run_script(PREPARE, tmp_path)
    return directory


def run_on_hosts(bed: Bed, command: str, project: Path) -> None:
    """Prepare the hosts as the guide says, and run a command on the laptop."""
    for host in bed.hosts:
        create_environment(host, ["torch", "transformers", "peft"])
    script = f"PATH={Path(sys.executable).parent}:$PATH\n{command}"

    done = bed.laptop.run(["bash", "-euc", script], cwd=project)

    print(done.stderr, done.stdout)
    assert done.returncode == 0


def run_without_comlad(program: str, project: Path) -> str:
    # Without the module site, Python does not find an editable installation.
    check = "import importlib.util; assert not importlib.util.find_spec('comlad')\n"
    return subprocess.check_output(
        [sys.executable, "-S", "-c", check + program],
        cwd=project,
        env={**os.environ, "PYTHONPATH": sysconfig.get_path("purelib")},
        text=True,
    )


def test_the_adapter_learns_on_three_hosts_despite_an_attacker(bed: Bed, project: Path) -> None:
    run_on_hosts(bed, TRAIN, project)
    run_script(EXPORT, project)
    base, adapted = json.loads(run_without_comlad(LOAD + SCORE, project))

    summary = summary_in(project / "out/lora")
    assert len(summary["hosts"]) == 3
    assert summary["faults"]["missing"] == 0
    assert summary["attack"]["accepted"] == summary["rounds"]
    # The hosts evaluated the same text. A lost LoRA weight would change the loss.
    assert adapted == pytest.approx(summary["sites"]["metrics"]["loss"], abs=1e-4)
    # The guide rounds both losses, and the text differs a little between versions of Python.
    (stated,) = re.findall(r"falls from (\d\.\d) to (\d\.\d)", JOB)
    stated_base, stated_adapted = map(float, stated)
    assert base - adapted == pytest.approx(stated_base - stated_adapted, abs=0.15)
