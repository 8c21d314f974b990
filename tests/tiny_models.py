"""Tiny models of transformers with random weights, as functions and as directories."""

import string
from pathlib import Path
from typing import Any

import torch
import transformers
from tokenizers import Tokenizer, models
from torch import nn

LETTERS = string.printable
_SIZES = {
    "hidden_size": 16,
    "intermediate_size": 16,
    "num_hidden_layers": 1,
    "num_attention_heads": 2,
    "initializer_range": 0.2,
}


def gpt() -> Any:
    """With dropout and tied weights."""
    config = transformers.GPT2Config(
        vocab_size=len(LETTERS), n_positions=128, bos_token_id=0, eos_token_id=0, **_SIZES
    )
    return transformers.GPT2LMHeadModel(config)


def bert() -> Any:
    return transformers.BertForMaskedLM(transformers.BertConfig(vocab_size=len(LETTERS), **_SIZES))


def bigram() -> Any:
    return nn.Sequential(nn.Embedding(len(LETTERS), 4), nn.Linear(4, len(LETTERS)))


def vit() -> Any:
    config = transformers.ViTConfig(image_size=16, patch_size=4, num_labels=7, **_SIZES)
    return transformers.ViTForImageClassification(config)


def resnet() -> Any:
    config = transformers.ResNetConfig(embedding_size=8, hidden_sizes=[8], depths=[1], num_labels=7)
    model = transformers.ResNetForImageClassification(config)
    with torch.no_grad():
        model(torch.randn(4, 3, 16, 16))  # gives BatchNorm statistics
    return model


def wrapped_gpt() -> Any:
    """For kind = "torch": the logits after a row of codes."""
    module = nn.Sequential(gpt())
    module.register_forward_pre_hook(lambda _, inputs: inputs[0].long())
    module.register_forward_hook(lambda _, inputs, outputs: outputs.logits[:, -1])
    return module


def next_token(logits: Any, labels: Any) -> Any:
    following = labels[:, 1:]
    return (logits[:, :-1].argmax(-1) == following)[following != -100].float().mean()


def save(name: str, directory: Path, dtype: str = "float32") -> str:
    """Write a model with a tokenizer of letters, or an image processor; returns the path."""
    with torch.random.fork_rng([]):
        torch.manual_seed(0)
        globals()[name]().to(getattr(torch, dtype)).save_pretrained(directory)
    if name in ("vit", "resnet"):
        (directory / "preprocessor_config.json").write_text(
            '{"size": 16, "image_mean": [0.2, 0.4, 0.5], "image_std": [0.3, 0.2, 0.4]}'
        )
    else:
        letters = Tokenizer(models.BPE({letter: i for i, letter in enumerate(LETTERS)}, []))
        transformers.PreTrainedTokenizerFast(tokenizer_object=letters).save_pretrained(directory)
    return str(directory)
