"""The problem kinds that train a neural network. They import PyTorch only when they need it."""

# Redeclaring an inherited field as a ClassVar removes it from the dataclass and from [problem].
# mypy: disable-error-code="misc"

from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Annotated, Any, ClassVar, Self

import numpy as np

from comlad.config import DEVICE_ID, is_reference, require
from comlad.errors import ConfigError
from comlad.problems._interface import Objective
from comlad.problems._neural_network import NeuralNetwork, importing_extra
from comlad.problems._pretrained import Pretrained
from comlad.problems.datasets import Arrays, Data, Encoding, Samples, read_tokens

_HubNameOrDirectory = Annotated[
    str, lambda name: not is_reference(name), "must be a name on the Hub or a directory"
]
_SequenceLength = Annotated[
    int, lambda tokens: 2 <= tokens <= 2**17, "must be from 2 to 2^17 tokens"
]

# A process that has no data builds the model on a placeholder sequence of at most this many tokens.
_BLANK_LENGTH = 8


@dataclass(frozen=True, slots=True, kw_only=True)
class Torch(NeuralNetwork):
    """A PyTorch neural network.

    With the default subset weighting `weights = "equal"`, f_k(x) is the mean loss of subset k. The
    reported loss is the mean over all training samples. The model x contains the trainable
    parameters in `named_parameters()` order, and starts from the module's own initialization.

    The module receives float32 batches, or bfloat16 if its parameters are bfloat16. Images have the
    shape (B, channels, height, width), and uint8 pixels are scaled to [0, 1]. Float samples are not
    reshaped into images for a custom module that has neither 2-D layers nor GroupNorm. Tabular
    features are standardized unless the module has an embedding layer.

    Args:
        model: "cnn" or "mlp", which adapt to the data's shape and classes; or FILE.py:FUNCTION,
            which returns a torch.nn.Module.
        loss: "cross-entropy"; "mse" (mean squared error) for a regression; or FILE.py:FUNCTION,
            which takes the outputs and labels of a batch and returns their mean loss as a scalar.
            The function receives whole batches, with rows in any order. Labels are converted to
            class indices only if they are names or if `classes` is set.
    """

    model: str = "cnn"
    loss: str = "cross-entropy"

    def __post_init__(self) -> None:
        NeuralNetwork.__post_init__(self)
        if self.loss != "cross-entropy":
            self._forbid(("class_weights",), 'can only be set with loss = "cross-entropy"')

    def is_regression(self) -> bool:
        return self.loss == "mse"

    def has_raw_labels(self) -> bool:
        return self.loss not in ("cross-entropy", "mse")

    def standardizes(self, shape: tuple[int, ...]) -> bool:
        if self.standardize is None and len(shape) == 1 and is_reference(self.model):
            with importing_extra():
                from comlad.problems._pytorch.network import has_layer

                return not has_layer(self.model, "Embedding")
        return NeuralNetwork.standardizes(self, shape)

    def objective(self, data: Data) -> Objective:
        with importing_extra():
            from comlad.problems._pytorch.labels import LabelObjective

            return LabelObjective(data, self, self.loss)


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
            returns a dictionary of these arrays. Sequences are split among the subsets at random.
            If the name contains {device}, each subset has its own source instead.
        test: The held-out text, in any form that `data` accepts (default: a fraction of `data`).
        held_out: The fraction of sequences to hold out if there is no `test`.
        tokenizer: A name on the Hub, or a directory (default: `model`).
        length: The sequence length in tokens. Text is cut into sequences of this length, each with
            the tokenizer's BOS token if it adds one. Chats and token ids must not be longer.
    """

    data: str = ""
    model: str = "HuggingFaceTB/SmolLM2-135M"
    tokenizer: _HubNameOrDirectory | None = None
    length: _SequenceLength = 128

    SERVER_ONLY: ClassVar[tuple[str, ...]] = ("split_among", "sizes", "held_out", "data_seed")
    # These inherited keys do not apply to text, so they are fixed or derived from other keys.
    alpha: ClassVar[float] = 0.5
    similarity: ClassVar[float] = 0.5
    classes: ClassVar[None] = None
    class_weights: ClassVar[None] = None
    shape: ClassVar[Any] = property(lambda self: (self.length,))
    split: ClassVar[Any] = property(lambda self: "owner" if DEVICE_ID in self.data else None)

    def announced(self) -> Self:
        """Return the settings that the server sends to devices, without its local paths."""
        data = ""  # hide the server's path
        return replace(Pretrained.announced(self), data=data)

    def on_device(self, code: Sequence[Path]) -> Self:
        requirement = "must not be a path when a server sends it"
        hint = "ask its operator to run an unmodified version of comlad"
        require((not self.data), "data", self.data, requirement, hint)
        return Pretrained.on_device(self, code)

    def read_source(self, source: str) -> Samples:
        return read_tokens(source, self.length, self._tokenizer)

    def read(self, subsets: int) -> Samples:
        """Read `data`. If its name contains {device}, read a separate source for each subset."""
        if DEVICE_ID not in self.data:
            return self.read_source(self.data)

        sources = [self.data.replace(DEVICE_ID, str(subset)) for subset in range(subsets)]
        parts = [self.read_source(source) for source in sources]
        sizes = [len(part.features) for part in parts]
        return Samples(
            features=np.concatenate([part.features for part in parts]),
            labels=np.concatenate([part.labels for part in parts]),
            owners=np.repeat(np.arange(subsets), sizes),
            unused=tuple(unused for part in parts for unused in part.unused),
        )

    def blank_sample(self, encoding: Encoding) -> Arrays:
        ids = np.zeros((1, min(self.length, _BLANK_LENGTH)), np.int64)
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
