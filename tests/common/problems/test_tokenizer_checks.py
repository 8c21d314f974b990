"""The checks of a tokenizer's untrusted files, which work without PyTorch."""

import json
from pathlib import Path
from typing import Any

import pytest
from support.expected_errors import raises

from comlad.problems._network_kinds import LanguageModel


@pytest.mark.parametrize("key", ["model", "tokenizer"])
@pytest.mark.parametrize(
    ("file", "setting", "value"),
    [
        ("config.json", "configuration_files", "any"),
        ("config.json", "tokenizer_class", "AnyModel"),
        ("special_tokens_map.json", "any_key", "any"),
        ("special_tokens_map.json", "vocab_file", "any"),
        ("tokenizer_config.json", "any_kwargs", {"any_file": "any"}),
        ("tokenizer_config.json", "fast_tokenizer_files", "any"),
        ("tokenizer_config.json", "init_inputs", "any"),
        ("tokenizer_config.json", "merges", "any"),
        ("tokenizer_config.json", "source_spm", "any"),
        ("tokenizer_config.json", "tokenizer_class", "AnyModel"),
        ("tokenizer_config.json", "tokenizer_class", "AutoAnyTokenizer"),
    ],
)
def test_refuses_a_configuration_that_can_lead_to_other_files(
    key: str, file: str, setting: str, value: object, tmp_path: Path
) -> None:
    (tmp_path / file).write_text(json.dumps({setting: value}))
    sources: dict[str, Any] = {"model": "model.py:build", key: str(tmp_path)}

    with raises("invalid-value", key) as caught:
        LanguageModel(**sources).files()

    assert caught.match(f"sets '{setting}' in {file}")


@pytest.mark.parametrize("templates", [{"a?": ""}, [{"name": "a?", "template": ""}]])
def test_refuses_a_chat_template_with_an_unsafe_name(templates: object, tmp_path: Path) -> None:
    (tmp_path / "tokenizer_config.json").write_text(json.dumps({"chat_template": templates}))

    with raises("invalid-value", "model") as caught:
        LanguageModel(model=str(tmp_path)).files()

    assert caught.match("chat template")


def test_accepts_the_settings_of_published_tokenizers(tmp_path: Path) -> None:
    settings = {
        "chat_template": [{"name": "tool_use", "template": ""}],
        "name_or_path": "/home/author/model",
        "sp_model_kwargs": {},
        "special_tokens_map_file": "/home/author/map.json",
        "tokenizer_class": "GPT2TokenizerFast",
        "tokenizer_file": "/home/author/tokenizer.json",
    }
    tokens = {"additional_special_tokens": ["<a>"], "eos_token": {"content": "</s>"}, "pad_id": 0}
    (tmp_path / "tokenizer_config.json").write_text(json.dumps(settings))
    (tmp_path / "special_tokens_map.json").write_text(json.dumps(tokens))

    assert LanguageModel(model=str(tmp_path)).files() == {"model": tmp_path}
