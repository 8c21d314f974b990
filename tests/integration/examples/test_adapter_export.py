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
def lora_model(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """The module that builds the model, in a working directory with its base model."""
    from support.scripts import tiny_models

    project = copy_examples(tmp_path) / "trainer-lora"
    monkeypatch.chdir(project)
    monkeypatch.syspath_prepend(project)
    Path(RESULT).parent.mkdir(parents=True)
    tiny_models.llama().model.save_pretrained("base")

    yield __import__("lora_model")
    del sys.modules["lora_model"]


def save_result(model: Any) -> None:
    """Change all trainable weights, and save them in the format of a server's result."""
    with torch.no_grad():
        for weight in model.parameters():
            if weight.requires_grad:
                weight.add_(torch.randn_like(weight))
    comlad.save_initial(model, RESULT)


def test_the_adapter_of_a_classifier_has_the_trained_head(lora_model: Any) -> None:
    from peft import LoraConfig, get_peft_model
    from safetensors.torch import load_file
    from transformers import AutoModelForSequenceClassification

    def classifier() -> Any:
        base = AutoModelForSequenceClassification.from_pretrained("base")
        return get_peft_model(base, LoraConfig(task_type="SEQ_CLS"))

    lora_model.model = classifier()
    model = classifier()
    save_result(model)

    runpy.run_path("export.py")

    adapter = load_file("out/lora/adapter/adapter_model.safetensors")
    assert adapter["base_model.model.score.weight"].equal(model.score.weight)


def test_refuses_a_result_whose_names_differ(lora_model: Any) -> None:
    save_result(torch.nn.Sequential(lora_model.model))  # adds a prefix, as DDP does

    with pytest.raises(KeyError, match="lora_A"):
        runpy.run_path("export.py")


def test_refuses_a_result_without_some_adapters(lora_model: Any) -> None:
    comlad.save_initial(lora_model.model, RESULT, keep_local=["*.v_proj.lora_*"])

    with pytest.raises(KeyError, match="v_proj"):
        runpy.run_path("export.py")
