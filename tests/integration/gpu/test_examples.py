"""The script of `comlad init` and the main PyTorch examples train on an accelerator."""

import json
import shutil
from pathlib import Path
from typing import Any

import pytest
from support.example_copies import EXAMPLES
from support.gpus.machine import Machine

torch = pytest.importorskip("torch")

pytestmark = [pytest.mark.torch, pytest.mark.long]

TWO_DEVICES = ("--set=devices.count=2", "--set=devices.byzantine=0")


def train(machine: Machine, *options: str) -> tuple[dict[str, Any], str]:
    """Run experiment.toml, and return the metrics of the final model and the run's stderr."""
    done = machine.comlad("run", "experiment.toml", "--json", *options)
    return json.loads(done.stdout)["sites"]["metrics"], done.stderr


def copy_example(name: str, directory: Path) -> None:
    for file in ("train.py", "experiment.toml"):
        shutil.copy(EXAMPLES / name / file, directory)


def hardware_of(machine: Machine, kind: str) -> str:
    return f"GPU {machine.gpu_names[0]}" if kind == "cuda" else "MPS"


@pytest.mark.parametrize("kind", ["cuda", "mps"])
def test_the_script_of_comlad_init_learns(kind: str, tmp_path: Path) -> None:
    machine = Machine.create(tmp_path, kind)
    machine.comlad("init", "train.py")

    metrics, errors = train(machine, "--set=rounds=3", *TWO_DEVICES, "--set=devices.tolerate=0")

    assert metrics["accuracy"] > 0.5  # chance level is 0.1
    assert errors.count(f"the script computes on {hardware_of(machine, kind)}\n") == 2


@pytest.mark.parametrize("kind", ["cuda", "mps"])
def test_the_plain_loop_learns(kind: str, tmp_path: Path) -> None:
    machine = Machine.create(tmp_path, kind)
    copy_example("pytorch", tmp_path)

    metrics, errors = train(machine, "--set=rounds=3", *TWO_DEVICES, "--set=devices.tolerate=0")

    assert metrics["accuracy"] > 0.5
    assert errors.count(f"the script computes on {hardware_of(machine, kind)}\n") == 2


def test_fsdp_uses_gpus_if_pytorch_has_nccl(tmp_path: Path) -> None:
    machine = Machine.create(tmp_path, "cuda", 2)
    copy_example("fsdp", tmp_path)

    metrics, errors = train(machine, "--set=rounds=3", "--set=devices.count=1")

    assert metrics["accuracy"] > 0.5
    has_nccl = machine.python("import torch; print(torch.distributed.is_nccl_available())")
    assert ("computes on GPU" in errors) == ("True" in has_nccl)


def test_the_trainer_uses_one_gpu_and_no_network_for_a_local_model(tmp_path: Path) -> None:
    transformers = pytest.importorskip("transformers")
    tokenizers = pytest.importorskip("tokenizers")
    pytest.importorskip("accelerate")
    machine = Machine.create(tmp_path, "cuda", 2).with_variables({"HF_HUB_OFFLINE": "1"})
    copy_example("trainer-lora", tmp_path)

    folder = tmp_path / "EleutherAI/pythia-14m"  # a folder takes precedence over the Hub
    config = transformers.LlamaConfig(
        vocab_size=3,
        hidden_size=8,
        intermediate_size=8,
        num_hidden_layers=1,
        num_attention_heads=1,
    )
    transformers.LlamaForCausalLM(config).save_pretrained(folder)
    words = tokenizers.Tokenizer(tokenizers.models.WordLevel({"?": 0, "the": 1, "a": 2}, "?"))
    words.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    transformers.PreTrainedTokenizerFast(tokenizer_object=words).save_pretrained(folder)

    _, errors = train(machine, "--set=rounds=1", "--set=devices.count=1")

    assert f"the script computes on {hardware_of(machine, 'cuda')}\n" in errors
    assert all(1 not in user.gpus for user in machine.gpu_users())
