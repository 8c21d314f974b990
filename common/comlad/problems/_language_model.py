"""Language models: their keys, and their texts as subsets. Nothing here imports PyTorch."""

# A ClassVar removes an inherited field from a dataclass, and so from the keys of its table.
# mypy: disable-error-code="misc"

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any, ClassVar, Self

import numpy as np
from numpy.typing import NDArray

from comlad.config import DEVICE_ID, error_context, is_reference, require
from comlad.datasets import Arrays, Data, Encoding, Samples, is_on_devices, read_tokens
from comlad.problems._pretrained import Pretrained
from comlad.problems._protocol import Objective
from comlad.problems._torch import importing_extra


@dataclass(frozen=True, slots=True, kw_only=True)
class LanguageModel(Pretrained):
    """A language model of transformers, fine-tuned to predict the next token.

    A sample is a sequence of tokens. f_k(x) is the mean loss of the labelled tokens of subset k.
    The metric `perplexity` is e to the mean loss of held-out tokens; padding does not count.
    fine-tuning.md has an example.

    Args:
        model: A name on the Hugging Face hub; a directory; or FILE.py:FUNCTION, which returns a
            module. That gets `input_ids`, `attention_mask` and `labels` and returns an object with
            `loss` and `logits`; or, if it has no parameter `labels`, gets the token ids and
            returns the logits of each next token.
        data: A text file; an .npz file with `input_ids`, and optionally `attention_mask` and
            `labels`; or FILE.py:FUNCTION, which returns a dictionary of these. Its sequences are
            split at random. With {device} in place of the id, in the name of the text, .npz file or
            function, each subset has its own. "devices": each device has data of its own, which
            the server never gets.
        test: The held-out text, named as in `data` (default: a part of `data`; with "devices"
            the model is not evaluated).
        held_out: Fraction of the sequences that is held out without `test`; with "devices", by a
            device that reports (default: 0.2).
        tokenizer: A name on the hub or a directory (default: `model`).
        length: The number of tokens of the sequences into which a text is cut, and the most that
            other sequences may have.
    """

    data: str = "devices"
    model: str = "HuggingFaceTB/SmolLM2-135M"
    tokenizer: str | None = None
    length: int = 128

    # With `data`, since a device would take its default; `announced` leaves the path out.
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
        requirement = "must be a name on the hub or a directory"
        require(not is_reference(self.tokenizer), "tokenizer", self.tokenizer, requirement)
        Pretrained.__post_init__(self)

    def announced(self) -> Self:
        return replace(Pretrained.announced(self), data=self.data if is_on_devices(self) else "")

    def read_source(self, source: str) -> Samples:
        return read_tokens(source, self.length, self._tokenize)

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
        with error_context("test:"):
            test = self.read_source(self.test)
        return replace(samples, test=(test.features, test.labels))

    def blank_sample(self, encoding: Encoding) -> Arrays:
        ids = np.zeros((1, min(self.length, 8)), np.int64)
        return {"features": ids, "labels": ids + 1}

    def takes_numbers(self) -> bool:
        return True

    def classes_of(self, source: str, labels: NDArray[Any]) -> None:
        return None

    def objective(self, data: Data) -> Objective:
        with importing_extra("models"):
            from comlad.problems._pytorch.tokens import TokenObjective

            return TokenObjective(data, self)

    def _tokenize(self, text: str) -> Sequence[int]:
        with importing_extra("models"):
            from comlad.problems._pytorch.huggingface import load_tokenizer

            tokenizer = load_tokenizer(self)
        requirement = "needs the key tokenizer to read a text, or token ids as data"
        require(tokenizer is not None, "model", self.model, requirement)
        ids: Sequence[int] = tokenizer(text, verbose=False)["input_ids"]
        return ids
