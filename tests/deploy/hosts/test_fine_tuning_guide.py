"""The ticket job of docs/guides/own-model.md, in full, with real models from the hub."""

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
JOB, _, _ = AFTER_HEADING.partition("### Use your own text")
PREPARE, TRAIN_CHAT, ASK, TRAIN_CLASSIFIER, MEASURE = code_blocks(JOB, "sh")
LOAD_CHAT, LOAD_CLASSIFIER = code_blocks(JOB, "python")
_, BYTES_TABLE = code_blocks(JOB, "text")
SET_HOSTS, _, _ = TRAIN_CHAT.partition("\n")
DOWNLOAD_MINILM, _, CLASSIFIER_COMMANDS = TRAIN_CLASSIFIER.partition("\n")

# Continues LOAD_CLASSIFIER, and prints the held-out loss and accuracy with and without the adapter.
SCORE_CLASSIFIER = """
import json, torch, transformers

chats = [json.loads(line)["messages"] for line in open("held-out.jsonl")]
tokenizer = transformers.AutoTokenizer.from_pretrained("minilm")
inputs = tokenizer([chat[1]["content"] for chat in chats], padding=True, return_tensors="pt")
labels = torch.tensor([["billing", "delivery", "account"].index(c[2]["content"]) for c in chats])

def score():
    output = model(**inputs, labels=labels)
    accuracy = (output.logits.argmax(1) == labels).float().mean()
    return {"loss": output.loss.item(), "accuracy": accuracy.item()}

with model.disable_adapter():
    base = score()
print(json.dumps([base, score()]))
"""


@pytest.fixture
def project(tmp_path: Path) -> Path:
    """A copy of examples/tickets with its data. Downloads run here: a bed has no internet."""
    directory = copy_examples(tmp_path) / "tickets"
    run_script(PREPARE, tmp_path)
    return directory


def run_on_hosts(bed: Bed, commands: str, project: Path) -> str:
    """Prepare the hosts as the guide says, run commands on the laptop, and return their output."""
    for host in bed.hosts:
        create_environment(host, ["torch", "transformers", "peft"])
    script = f"PATH={Path(sys.executable).parent}:$PATH\n{SET_HOSTS}\n{commands}"

    done = bed.laptop.run(["bash", "-euc", script], cwd=project)

    print(done.stderr, done.stdout)
    assert done.returncode == 0
    return done.stdout


def run_without_comlad(program: str, project: Path) -> str:
    # Without the module site, Python does not find an editable installation.
    check = "import importlib.util; assert not importlib.util.find_spec('comlad')\n"
    return subprocess.check_output(
        [sys.executable, "-S", "-c", check + program],
        cwd=project,
        env={**os.environ, "PYTHONPATH": sysconfig.get_path("purelib")},
        text=True,
    )


def assert_attacked_on_three_hosts(results: Path) -> None:
    summary = summary_in(results)
    assert len(summary["hosts"]) == 3
    assert summary["faults"]["missing"] == 0
    assert summary["attack"]["accepted"] == summary["rounds"]


def test_the_chat_adapter_answers_better_than_its_base(bed: Bed, project: Path) -> None:
    program = (project / ASK.split()[-1]).read_text("utf-8")

    run_on_hosts(bed, TRAIN_CHAT, project)
    printed = run_without_comlad(program, project)

    print(printed)
    base, adapted = map(int, re.findall(r"(\d+) of 18 correct", printed))
    # A constant answer gets 6 tickets right. Guessing gets 12 with a probability below 0.4%.
    assert adapted >= 12
    assert adapted > base
    assert LOAD_CHAT in program
    assert_attacked_on_three_hosts(project / "out/chat")


def test_the_exported_classifier_is_the_model_of_the_run(bed: Bed, project: Path) -> None:
    run_script(DOWNLOAD_MINILM, project)

    run_on_hosts(bed, CLASSIFIER_COMMANDS, project)
    printed = run_without_comlad(LOAD_CLASSIFIER + SCORE_CLASSIFIER, project)

    base, adapted = json.loads(printed)
    # The hosts evaluated the same tickets. A lost head or LoRA weight would change the loss.
    reported = summary_in(project / "out/classifier")["sites"]["metrics"]
    assert adapted == pytest.approx(reported, abs=1e-4)
    assert adapted["accuracy"] > max(0.9, base["accuracy"])
    assert_attacked_on_three_hosts(project / "out/classifier")


def bytes_per_round(output: str) -> list[float]:
    """The bytes up and down of each method, which are the first two sizes in its row."""
    rows = re.findall(r"(?m)^(?:classifier|uncompressed) .*", output)
    sizes = [size for row in rows for size in re.findall(r"([\d.]+) (k?)B", row)[:2]]
    return [float(number) * (1000 if kilo else 1) for number, kilo in sizes]


def test_the_measurement_prints_the_bytes_of_the_guide(bed: Bed, project: Path) -> None:
    run_script(DOWNLOAD_MINILM, project)

    printed = run_on_hosts(bed, MEASURE, project)

    # TCP bytes vary a little between runs, and the guide rounds them to three digits.
    assert len(bytes_per_round(BYTES_TABLE)) == 4
    assert bytes_per_round(printed) == pytest.approx(bytes_per_round(BYTES_TABLE), rel=0.05)
    assert "until the site accuracy reaches and keeps 0.9" in " ".join(printed.split())
