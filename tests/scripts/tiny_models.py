"""Tiny models of transformers with random weights, as functions and as directories."""

import string
from pathlib import Path
from typing import Any

import torch
import transformers
from tokenizers import Tokenizer, models, processors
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


def llama() -> Any:
    config = transformers.LlamaConfig(vocab_size=len(LETTERS), attention_dropout=0.5, **_SIZES)
    return transformers.LlamaForCausalLM(config)


def checkpointed(reentrant: bool = False) -> Any:
    model = llama()
    model.activation_checkpointing_enable({"use_reentrant": reentrant})
    return model


def checkpointed_reentrant() -> Any:
    return checkpointed(reentrant=True)


def mamba() -> Any:
    config = transformers.MambaConfig(vocab_size=len(LETTERS), hidden_size=16, num_hidden_layers=1)
    return transformers.MambaForCausalLM(config)


def tokenizer(form: str = "$A", template: str | None = None) -> Any:
    """One token per letter. BOS is ^ and EOS is ~; `form` says which of them a text gets."""
    letters = Tokenizer(models.BPE({letter: i for i, letter in enumerate(LETTERS)}, []))
    special = [(x, LETTERS.index(x)) for x in "^~"]
    letters.post_processor = processors.TemplateProcessing(form, special_tokens=special)
    return transformers.PreTrainedTokenizerFast(
        tokenizer_object=letters, bos_token="^", eos_token="~", chat_template=template
    )


def bert() -> Any:
    return transformers.BertForMaskedLM(transformers.BertConfig(vocab_size=len(LETTERS), **_SIZES))


def bigram() -> Any:
    return nn.Sequential(nn.Embedding(len(LETTERS), 4), nn.Linear(4, len(LETTERS)))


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
    """Write a model with a tokenizer of letters; returns the path."""
    with torch.random.fork_rng([]):
        torch.manual_seed(0)
        globals()[name]().to(getattr(torch, dtype)).save_pretrained(directory)
    tokenizer().save_pretrained(directory)
    return str(directory)
