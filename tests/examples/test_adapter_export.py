"""examples/trainer-lora/export.py never loses trained weights. A tiny Llama is the base."""

import runpy
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from support.example_copies import copy_examples

import comlad

torch = pytest.importorskip("torch")
pytestmark = [pytest.mark.torch, pytest.mark.long]

RESULT = "out/lora/model.safetensors"


@pytest.fixture
def lora(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """The training script as a module, in a working directory with its base model."""
    from scripts import tiny_models

    project = copy_examples(tmp_path) / "trainer-lora"
    monkeypatch.chdir(project)
    monkeypatch.syspath_prepend(project)
    Path(RESULT).parent.mkdir(parents=True)
    tiny_models.llama().model.save_pretrained("base")

    yield __import__("lora")
    del sys.modules["lora"]


def save_result(model: Any) -> None:
    """Change all trainable weights, and save them in the format of a server's result."""
    with torch.no_grad():
        for weight in model.parameters():
            if weight.requires_grad:
                weight.add_(torch.randn_like(weight))
    comlad.save_initial(model, RESULT)


def test_the_adapter_of_a_classifier_has_the_trained_head(lora: Any) -> None:
    from peft import LoraConfig
    from safetensors.torch import load_file
    from transformers import AutoModelForSequenceClassification

    lora.AutoModelForCausalLM = AutoModelForSequenceClassification
    lora.LoraConfig = lambda **_: LoraConfig(task_type="SEQ_CLS")
    model = lora.build_model()
    save_result(model)

    runpy.run_path("export.py")

    adapter = load_file("out/lora/adapter/adapter_model.safetensors")
    assert adapter["base_model.model.score.weight"].equal(model.score.weight)


def test_refuses_a_result_whose_names_differ(lora: Any) -> None:
    save_result(torch.nn.Sequential(lora.build_model()))  # adds a prefix, as DDP does

    with pytest.raises(KeyError, match="lora_A"):
        runpy.run_path("export.py")


def test_refuses_a_result_without_some_adapters(lora: Any) -> None:
    comlad.save_initial(lora.build_model(), RESULT, keep_local=["*.v_proj.lora_*"])

    with pytest.raises(KeyError, match="v_proj"):
        runpy.run_path("export.py")
