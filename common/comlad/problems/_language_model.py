"""The problem kind "language-model": fine-tune a causal language model."""

# Redeclaring an inherited field as a ClassVar removes it from the dataclass and from [problem].
# mypy: disable-error-code="misc"

from dataclasses import dataclass, replace
from typing import Any, ClassVar, Self

import numpy as np

from comlad.config import DEVICE_ID, is_reference, require
from comlad.datasets import (
    Arrays,
    Data,
    Encoding,
    Samples,
    is_on_devices,
    read_tokens,
    reading_test_set,
)
from comlad.errors import ConfigError
from comlad.problems._neural_network import importing_extra
from comlad.problems._pretrained import Pretrained
from comlad.problems._protocol import Objective


@dataclass(frozen=True, slots=True, kw_only=True)
class LanguageModel(Pretrained):
    """A transformers language model, fine-tuned on next-token prediction.

    A sample is a token sequence, and f_k(x) is the mean loss of the labelled tokens of subset k.
    The metric `perplexity` is the exponential of the mean held-out loss, excluding padding.

    Args:
        model: A model name on the Hugging Face Hub; a directory; or FILE.py:FUNCTION, which returns
            a module. The module takes `input_ids`, `attention_mask` and `labels`, and returns an
            object with `loss` and `logits`. If it has no `labels` parameter, it takes the token ids
            and returns next-token logits.
        data: A text file; a .json or .jsonl file of chats, instructions or texts; an .npz file with
            `input_ids` and optionally `attention_mask` and `labels`; or FILE.py:FUNCTION, which
            returns a dictionary of these arrays. Sequences are split at random, unless the name
            contains {device}, which selects one source per subset. "devices" means federated data,
            which never leaves the devices.
        test: The held-out text, in any form that `data` accepts (default: a fraction of `data`;
            with "devices", the server does not evaluate the model).
        held_out: The fraction of sequences to hold out if there is no `test`. With "devices", each
            reporting device holds out this fraction (default: 0.2).
        tokenizer: A name on the Hub, or a directory (default: `model`).
        length: The sequence length in tokens. Text is cut into sequences of this length, each with
            the tokenizer's BOS token if it adds one. Chats and token ids must not be longer.
    """

    data: str = "devices"
    model: str = "HuggingFaceTB/SmolLM2-135M"
    tokenizer: str | None = None
    length: int = 128

    # `data` must be sent, otherwise devices would use its default. `announced` hides the path.
    SERVER_ONLY: ClassVar[tuple[str, ...]] = ("split_among", "sizes", "held_out", "data_seed")
    DEVICE_KEYS: ClassVar[tuple[str, ...]] = ()
    alpha: ClassVar[float] = 0.5
    similarity: ClassVar[float] = 0.5
    classes: ClassVar[None] = None
    class_weights: ClassVar[None] = None
    shape: ClassVar[Any] = property(lambda self: (self.length,))
    split: ClassVar[Any] = property(lambda self: "owner" if DEVICE_ID in self.data else None)

    def __post_init__(self) -> None:
        require(2 <= self.length <= 2**17, "length", self.length, "must be from 2 to 2^17 tokens")
        requirement = "must be a name on the Hub or a directory"
        require(not is_reference(self.tokenizer), "tokenizer", self.tokenizer, requirement)
        Pretrained.__post_init__(self)

    def announced(self) -> Self:
        return replace(Pretrained.announced(self), data=self.data if is_on_devices(self) else "")

    def read_source(self, source: str) -> Samples:
        return read_tokens(source, self.length, self._tokenizer)

    def read_subsets(self, subsets: int) -> Samples:
        if DEVICE_ID in self.data:
            parts = [self.read_source(self.data.replace(DEVICE_ID, str(k))) for k in range(subsets)]
            samples = Samples(
                np.concatenate([part.features for part in parts]),
                np.concatenate([part.labels for part in parts]),
                np.repeat(np.arange(subsets), [len(part.labels) for part in parts]),
            )
        else:
            samples = self.read()
        if self.test is None:
            return samples
        with reading_test_set():
            test = self.read_source(self.test)
        return replace(samples, test=(test.features, test.labels))

    def blank_sample(self, encoding: Encoding) -> Arrays:
        ids = np.zeros((1, min(self.length, 8)), np.int64)
        return {"features": ids, "labels": ids + 1}

    def has_raw_labels(self) -> bool:
        return True

    def objective(self, data: Data) -> Objective:
        with importing_extra():
            from comlad.problems._pytorch.tokens import TokenObjective

            return TokenObjective(data, self, self.length)

    def _tokenizer(self) -> Any:
        with importing_extra():
            from comlad.problems._pytorch.huggingface import load_tokenizer

            tokenizer = load_tokenizer(self)
        if tokenizer is None:
            problem = f"the model {self.model!r} has no tokenizer"
            message = f"{problem}; set tokenizer, or provide token ids as data"
            raise ConfigError(message, key="tokenizer", code="missing")
        return tokenizer
