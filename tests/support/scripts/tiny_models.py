"""Tiny language models of transformers with random weights, for kind = "torch"."""

from typing import Any

import numpy as np
import torch
import transformers
from peft import LoraConfig, get_peft_model
from torch import nn

VOCABULARY = 20
_SIZES = {
    "vocab_size": VOCABULARY,
    "hidden_size": 16,
    "intermediate_size": 16,
    "num_hidden_layers": 1,
    "num_attention_heads": 2,
    "initializer_range": 0.2,
}


class OnFloatIds(nn.Module):  # type: ignore[misc]
    """A language model that takes its token ids as float32, like every module of comlad."""

    def __init__(self, model: Any) -> None:
        super().__init__()
        self.model = model

    def forward(self, ids: Any) -> Any:
        return self.model(ids.long(), use_cache=False)


def gpt() -> Any:
    """With dropout and tied weights."""
    config = transformers.GPT2Config(n_positions=16, bos_token_id=0, eos_token_id=0, **_SIZES)
    return OnFloatIds(transformers.GPT2LMHeadModel(config))


def llama(dropout: float = 0.5) -> Any:
    config = transformers.LlamaConfig(attention_dropout=dropout, **_SIZES)
    return OnFloatIds(transformers.LlamaForCausalLM(config))


def without_dropout() -> Any:
    return llama(dropout=0.0)


def in_bfloat16() -> Any:
    return llama().to(torch.bfloat16)


def with_lora() -> Any:
    return OnFloatIds(get_peft_model(llama().model, LoraConfig(r=2)))


def checkpointed(reentrant: bool = False) -> Any:
    module = llama()
    module.model.activation_checkpointing_enable({"use_reentrant": reentrant})
    return module


def checkpointed_reentrant() -> Any:
    return checkpointed(reentrant=True)


def next_token_loss(logits: Any, ids: Any) -> Any:
    return nn.functional.cross_entropy(logits[:, :-1].flatten(0, 1), ids[:, 1:].flatten())


def counting() -> tuple[Any, Any, Any, Any]:
    """Training and test sequences of eight consecutive tokens, which are their own labels."""
    ids = np.add.outer(np.arange(VOCABULARY), np.arange(8)) % VOCABULARY
    return ids[4:], ids[4:], ids[:4], ids[:4]
