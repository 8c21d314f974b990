"""The settings of pretrained models for images and text. This module does not import PyTorch."""

# Redeclaring an inherited field as a ClassVar removes it from the dataclass and from [problem].
# mypy: disable-error-code="misc"

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path, PurePath
from typing import Annotated, Any, ClassVar, Literal, Self

import numpy as np

from comlad.config import DEVICE_ID, PositiveFloat, Validated, is_reference, require
from comlad.datasets import (
    Arrays,
    Data,
    Encoding,
    Samples,
    data_error,
    is_on_devices,
    read_tokens,
    reading_test_set,
)
from comlad.errors import ConfigError
from comlad.problems._model_files import (
    FILES,
    files_digest,
    find_directory,
    is_directory,
    local_directory,
    with_absolute_path,
)
from comlad.problems._neural_network import NeuralNetwork, importing_extra, setting_error
from comlad.problems._protocol import Objective

_Side = Annotated[int, lambda x: 1 <= x <= 4096, "must be from 1 to 4096 pixels"]
_Name = Annotated[str, lambda x: not is_reference(x), "must be a name on the Hub or a directory"]


@dataclass(frozen=True, slots=True)
class Lora(Validated):
    """Low-rank adapters (Hu et al., ICLR 2022): a frozen weight W acts as W + (α / r) B A.

    Args:
        rank: r, the rank of the adapters.
        alpha: α, the scale of the adapters (default: twice the rank).
        targets: The names of the adapted layers, or "all" (default: peft's choice).
    """

    rank: Annotated[int, lambda x: 1 <= x <= 4096, "must be from 1 to 4096"] = 8
    alpha: PositiveFloat | None = None
    targets: tuple[str, ...] | Literal["all"] | None = None

    def __post_init__(self) -> None:
        Validated.__post_init__(self)
        require(self.targets != (), "targets", [], "must name at least one layer")


@dataclass(frozen=True, slots=True, kw_only=True)
class Pretrained(NeuralNetwork):
    """The base class of pretrained models, which all hosts load from identical files.

    Args:
        revision: The branch, tag or commit of a model on the Hub (default: "main"). The run records
            the commit, and devices load the same one.
        sha256: The digest of the model and tokenizer files. A host with different files stops
            (default: the digest of the server's files).
        lora: Train low-rank adapters instead of all parameters. Its keys are `rank` (default: 8),
            `alpha` (default: twice the rank) and `targets`, a list of layer names or "all"
            (default: peft's choice for the architecture, if it has one).
        dtype: The dtype of the model's computations (default: float32, which is much faster on most
            CPUs; bfloat16 is kept for files of 1 GB or more and for models from a function). x and
            the devices' updates are always float32.
        dropout: Enable the model's dropout during training. The devices of one process then run
            their forward passes sequentially.
    """

    model: str
    revision: str | None = None
    sha256: str | None = None
    lora: Lora | None = None
    dtype: Literal["float32", "bfloat16"] | None = None
    dropout: bool = False

    label: ClassVar[str] = "label"
    standardize: ClassVar[bool] = False
    owner: ClassVar[None] = None
    columns: ClassVar[None] = None
    means: ClassVar[None] = None
    deviations: ClassVar[None] = None
    label_scale: ClassVar[None] = None

    def __post_init__(self) -> None:
        NeuralNetwork.__post_init__(self)
        if self.revision is not None and not self._is_on_hub:
            message = "revision can only be set for a model on the Hugging Face Hub"
            raise ConfigError(message, key="revision", code="conflict")

    @property
    def trains_batch_norm(self) -> bool:
        """False if BatchNorm layers use their pretrained statistics even in training."""
        return False

    @property
    def directories(self) -> list[Path]:
        """The local model and tokenizer directories, which devices need copies of."""
        return [Path(name) for name in self._names.values() if is_directory(name)]

    def resolve_paths(self, directory: PurePath) -> Self:
        problem = NeuralNetwork.resolve_paths(self, directory)
        return problem._renamed(lambda name: with_absolute_path(name, directory))

    def pinned(self) -> Self:
        """Pin the problem to the commit and the digest of this host's files."""
        problem = self._renamed(lambda x: with_absolute_path(x, Path()) if is_directory(x) else x)
        if not (files := problem.files()):
            return problem
        revision = files["model"].name if self._is_on_hub else None
        return replace(problem, revision=revision, sha256=files_digest(files))

    def announced(self) -> Self:
        """The problem as the server sends it, with directory names instead of full paths."""
        return self._renamed(lambda x: f"./{PurePath(x).name}" if is_directory(x) else x)

    def on_device(self, code: Sequence[Path]) -> Self:
        """Map the announced directories to this device's copies, which must be under --code."""
        # Without a digest, a server could obtain gradients of a private model that it lacks.
        if self.sha256 is None and self._names:
            message = f"the server did not send the sha256 of the model {self.model!r}"
            raise ConfigError(message, key="sha256", code="missing")
        return self._renamed(lambda x: find_directory(x, code) if is_directory(x) else x)

    def files(self) -> dict[str, Path]:
        """The local directories of `model` and `tokenizer`, verified against `sha256`."""
        with importing_extra():
            files = {key: local_directory(key, x, self.revision) for key, x in self._names.items()}
        if self.sha256 not in (None, files_digest(files)):
            problem = f"does not match the files in {' and '.join(map(str, files.values()))}"
            fix = "all hosts must use the same model and tokenizer for the whole run"
            raise setting_error("sha256", self.sha256, f"{problem}; {fix}", "mismatch")
        return files

    @property
    def _names(self) -> dict[str, str]:
        names = {key: getattr(self, key, None) for key in FILES}
        return {key: x for key, x in names.items() if x is not None and not is_reference(x)}

    @property
    def _is_on_hub(self) -> bool:
        return not is_reference(self.model) and not is_directory(self.model)

    def _renamed(self, rename: Callable[[str], str]) -> Self:
        names: dict[str, Any] = {key: rename(name) for key, name in self._names.items()}
        return replace(self, **names)


@dataclass(frozen=True, slots=True, kw_only=True)
class Vision(Pretrained):
    """A pretrained image classifier from transformers or timm.

    f_k(x) is the mean cross-entropy of subset k. The classification head is replaced if it has the
    wrong number of classes, and is trained even with `lora`. Pixels must be uint8 or in [0, 1].
    Images are resized without cropping, and normalized as the model expects.

    Args:
        model: A model name on the Hugging Face Hub, such as "timm/resnet18.a1_in1k"; a directory;
            or FILE.py:FUNCTION, which returns a transformers or timm model.
        image_size: The height and width that images are resized to (default: the model's own).
        batch_norm: "train" updates BatchNorm's running statistics; "frozen" keeps the pretrained
            ones, also for training batches (default: "frozen" with `lora`, otherwise "train").
    """

    model: str = "facebook/dinov2-small"
    image_size: _Side | None = None
    batch_norm: Literal["train", "frozen"] | None = None

    @property
    def trains_batch_norm(self) -> bool:
        return self.batch_norm == "train" if self.batch_norm else self.lora is None

    def read_source(self, source: str) -> Samples:
        samples = Pretrained.read_source(self, source)
        if len(shape := samples.features.shape[1:]) < 2:
            raise data_error(source, f"expected images, but samples have shape {shape}", "mismatch")
        return samples

    def objective(self, data: Data) -> Objective:
        with importing_extra():
            from comlad.problems._pytorch.images import ImageObjective

            return ImageObjective(data, self)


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
    tokenizer: _Name | None = None
    length: Annotated[int, lambda x: 2 <= x <= 2**17, "must be from 2 to 2^17 tokens"] = 128

    # `data` must be sent, otherwise devices would use its default. `announced` hides the path.
    SERVER_ONLY: ClassVar[tuple[str, ...]] = ("split_among", "sizes", "held_out", "data_seed")
    DEVICE_KEYS: ClassVar[tuple[str, ...]] = ()
    alpha: ClassVar[float] = 0.5
    similarity: ClassVar[float] = 0.5
    classes: ClassVar[None] = None
    class_weights: ClassVar[None] = None
    shape: ClassVar[Any] = property(lambda self: (self.length,))
    split: ClassVar[Any] = property(lambda self: "owner" if DEVICE_ID in self.data else None)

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

            return TokenObjective(data, self)

    def _tokenizer(self) -> Any:
        with importing_extra():
            from comlad.problems._pytorch.huggingface import load_tokenizer

            tokenizer = load_tokenizer(self)
        if tokenizer is None:
            problem = f"the model {self.model!r} has no tokenizer"
            message = f"{problem}; set tokenizer, or provide token ids as data"
            raise ConfigError(message, key="tokenizer", code="missing")
        return tokenizer
