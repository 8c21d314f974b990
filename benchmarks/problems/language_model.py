"""The model, the loss and the data of `benchmarks.fine_tuning`."""

from typing import Any

import numpy as np
import torch
from transformers import AutoModelForCausalLM

MODEL = "distilbert/distilgpt2"
TOKENS = 8


class LanguageModel(torch.nn.Module):  # type: ignore[misc]
    """The pretrained model on float32 token ids. As in the baseline, it has no dropout."""

    def __init__(self) -> None:
        super().__init__()
        self.model = AutoModelForCausalLM.from_pretrained(
            MODEL, dtype=torch.float32, attn_pdrop=0.0, embd_pdrop=0.0, resid_pdrop=0.0
        )

    def forward(self, ids: torch.Tensor) -> Any:
        return self.model(ids.long(), use_cache=False)


def next_token_loss(logits: torch.Tensor, ids: torch.Tensor) -> torch.Tensor:
    return torch.nn.functional.cross_entropy(logits[:, :-1].flatten(0, 1), ids[:, 1:].flatten())


def random_tokens() -> tuple[Any, Any]:
    ids = np.random.default_rng(0).integers(1000, size=(10, TOKENS))
    return ids, ids
