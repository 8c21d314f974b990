"""examples/tickets/export.py fails instead of losing trained weights. A tiny BERT is the base."""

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


@pytest.fixture
def classifier(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """The training script as a module, in a working directory with its data and base model."""
    from transformers import BertConfig, BertModel, BertTokenizer

    project = copy_examples(tmp_path) / "tickets"
    monkeypatch.chdir(project)
    monkeypatch.syspath_prepend(project)
    runpy.run_path("tickets.py")
    Path("out/classifier").mkdir(parents=True)

    tokenizer = BertTokenizer()
    config = BertConfig(
        vocab_size=len(tokenizer),
        hidden_size=8,
        intermediate_size=8,
        num_hidden_layers=1,
        num_attention_heads=1,
    )
    tokenizer.save_pretrained("minilm")
    BertModel(config).save_pretrained("minilm")

    yield __import__("classifier")
    del sys.modules["classifier"]


def save_result(model: Any) -> None:
    """Change all trainable weights, and save them in the format of a server's result."""
    with torch.no_grad():
        for weight in model.parameters():
            if weight.requires_grad:
                weight.add_(torch.randn_like(weight))
    comlad.save_initial(model, "out/classifier/model.safetensors")


def test_the_adapter_has_the_trained_head(classifier: Any) -> None:
    from safetensors.torch import load_file

    model = classifier.build_model()
    save_result(model)

    runpy.run_path("export.py")

    adapter = load_file("out/classifier/adapter/adapter_model.safetensors")
    assert adapter["base_model.model.classifier.weight"].equal(model.classifier.weight)


def test_refuses_a_result_whose_names_differ(classifier: Any) -> None:
    save_result(torch.nn.Sequential(classifier.build_model()))  # adds a prefix, as DDP does

    with pytest.raises(SystemExit, match="is not in both models"):
        runpy.run_path("export.py")


def test_refuses_a_result_without_the_head(classifier: Any) -> None:
    model = classifier.build_model()
    comlad.save_initial(model, "out/classifier/model.safetensors", keep_local=["*.classifier.*"])

    with pytest.raises(SystemExit, match=r"classifier\S* is not in both models"):
        runpy.run_path("export.py")


def test_refuses_a_result_with_an_additional_layer(classifier: Any) -> None:
    model = classifier.build_model()
    model.projection = torch.nn.Linear(8, 8)
    save_result(model)

    with pytest.raises(SystemExit, match=r"projection\S* is not in both models"):
        runpy.run_path("export.py")


def test_refuses_a_trained_layer_that_peft_does_not_save(classifier: Any) -> None:
    model = classifier.build_model()
    model.bert.pooler.requires_grad_(True)
    classifier.build_model = lambda: model
    save_result(model)

    with pytest.raises(SystemExit, match="modules_to_save"):
        runpy.run_path("export.py")


def test_saves_such_a_layer_if_it_is_in_modules_to_save(classifier: Any) -> None:
    from peft import LoraConfig
    from safetensors.torch import load_file

    classifier.LoraConfig = lambda **keys: LoraConfig(modules_to_save=["pooler"], **keys)
    model = classifier.build_model()
    save_result(model)

    runpy.run_path("export.py")

    adapter = load_file("out/classifier/adapter/adapter_model.safetensors")
    saved = adapter["base_model.model.bert.pooler.dense.weight"]
    assert saved.equal(model.bert.pooler.dense.weight)
