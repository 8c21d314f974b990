"""The keys of pretrained language and vision models. Nothing here imports PyTorch."""

# A ClassVar removes an inherited field from a dataclass, and so from the keys of its table.
# mypy: disable-error-code="misc"

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from math import inf
from pathlib import Path, PurePath
from typing import Any, ClassVar, Literal, Self

from comlad.config import is_reference, read_fields, require, write_fields
from comlad.datasets import Data, Samples
from comlad.problems._model_files import (
    MODEL_FILES,
    TOKENIZER_FILES,
    files_digest,
    find_directory,
    is_directory,
    local_directory,
    with_absolute_path,
)
from comlad.problems._protocol import Objective
from comlad.problems._torch import NeuralNetwork, importing_extra


@dataclass(frozen=True, slots=True)
class Lora:
    """Low-rank adapters (Hu et al., ICLR 2022): a frozen weight W acts as W + (α / r) B A."""

    rank: int = 8
    alpha: float | None = None
    targets: tuple[str, ...] | Literal["all"] | None = None

    def __post_init__(self) -> None:
        require(1 <= self.rank <= 4096, "rank", self.rank, "must be from 1 to 4096")
        valid = self.alpha is None or 0 < self.alpha < inf
        require(valid, "alpha", self.alpha, "must be a positive number")
        require(self.targets != (), "targets", [], "must name at least one layer")

    @classmethod
    def from_table(cls, table: Mapping[str, object]) -> "Lora":
        return read_fields(cls, table)

    def to_table(self) -> dict[str, Any]:
        return write_fields(self)


@dataclass(frozen=True, slots=True, kw_only=True)
class Pretrained(NeuralNetwork):
    """A model that all hosts load from the same files.

    Args:
        revision: The branch, tag or commit of a model on the hub (default: "main"). The run
            records the commit, and devices load that.
        sha256: The digest of the files of the model and its tokenizer; a host with other files
            stops (default: that of the server's files).
        lora: Low-rank adapters, which are trained in place of the model's weights: `rank` (8),
            `alpha` (twice the rank), and `targets`, a list of names of layers or "all" (peft's
            choice for the architecture, if it has one). Left out: all parameters are trained.
        dtype: The type in which the model computes (default: float32, which is much faster on most
            CPUs; but files of 1 GB or more, and the model of a function, keep bfloat16). x and the
            vectors of devices are float32 in any case.
        dropout: Whether the model's dropout is used in training. The devices of one process then
            compute their forward passes one after the other.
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
        requirement = "must be left out unless model is a name on the hub"
        require(self.revision is None or self._is_on_hub, "revision", self.revision, requirement)

    @property
    def directories(self) -> list[Path]:
        """The directories that the keys name, of which devices need copies."""
        return [Path(name) for name in self._names.values() if is_directory(name)]

    def resolve_paths(self, directory: PurePath) -> Self:
        problem = NeuralNetwork.resolve_paths(self, directory)
        return problem._renamed(lambda name: with_absolute_path(name, directory))

    def pinned(self) -> Self:
        """The problem with the commit and the digest of this host's files."""
        problem = self._renamed(lambda x: with_absolute_path(x, Path()) if is_directory(x) else x)
        if not (files := problem.files()):
            return problem
        revision = files["model"].name if self._is_on_hub else None
        return replace(problem, revision=revision, sha256=_digest(files))

    def announced(self) -> Self:
        """The problem as a server sends it, with the names of directories in place of paths."""
        return self._renamed(lambda x: f"./{PurePath(x).name}" if is_directory(x) else x)

    def on_device(self, code: Sequence[Path]) -> Self:
        """A server's problem with the directories of a device, which must be in those of --code."""
        # A server that lacks the files must not get gradients of a model that is private.
        valid = self.sha256 is not None or not self._names
        require(valid, "the server's model", self.model, "must come with its sha256")
        return self._renamed(lambda x: find_directory(x, code) if is_directory(x) else x)

    def files(self) -> dict[str, Path]:
        """The local directories for the keys `model` and `tokenizer`, unless they are functions.

        Raises:
            ConfigError: They cannot be found, or have another digest than `sha256`.
        """
        with importing_extra("models"):
            files = {
                key: local_directory(
                    key, name, self.revision if key == "model" else None, _FILES[key]
                )
                for key, name in self._names.items()
            }
        requirement = (
            f"is not that of the files in {' and '.join(map(str, files.values()))}: must be the "
            "same model and tokenizer on all hosts, and throughout a run"
        )
        require(self.sha256 in (None, _digest(files)), "sha256", self.sha256, requirement)
        return files

    @property
    def _names(self) -> dict[str, str]:
        names = {key: getattr(self, key, None) for key in _FILES}
        return {key: x for key, x in names.items() if x is not None and not is_reference(x)}

    @property
    def _is_on_hub(self) -> bool:
        return not is_reference(self.model) and not is_directory(self.model)

    def _renamed(self, rename: Callable[[str], str]) -> Self:
        names: dict[str, Any] = {key: rename(name) for key, name in self._names.items()}
        return replace(self, **names)


@dataclass(frozen=True, slots=True, kw_only=True)
class Vision(Pretrained):
    """A pretrained model of transformers or timm that classifies images.

    f_k(x) is the mean cross-entropy of subset k. The model gets a new head if it has none for so
    many classes; the head is trained also with `lora`. Pixels are bytes or numbers from 0 to 1.
    Images are resized, without a crop, and normalised as the model expects. BatchNorm keeps the
    statistics that the model came with. fine-tuning.md has an example.

    Args:
        model: A name on the Hugging Face hub, such as "timm/resnet18.a1_in1k"; a directory; or
            FILE.py:FUNCTION, which returns a model of transformers or timm.
        image_size: The height and width to which images are resized (default: the model's).
    """

    model: str = "facebook/dinov2-small"
    image_size: int | None = None

    def __post_init__(self) -> None:
        Pretrained.__post_init__(self)
        valid = self.image_size is None or 1 <= self.image_size <= 4096
        require(valid, "image_size", self.image_size, "must be from 1 to 4096 pixels")

    def read_source(self, source: str) -> Samples:
        samples = Pretrained.read_source(self, source)
        requirement = f"has samples of shape {samples.features.shape[1:]}: must have images"
        require(samples.features.ndim > 2, "data", source, requirement)
        return samples

    def objective(self, data: Data) -> Objective:
        with importing_extra("models"):
            from comlad.problems._pytorch.images import ImageObjective

            return ImageObjective(data, self)


_FILES = {"model": MODEL_FILES, "tokenizer": TOKENIZER_FILES}


def _digest(files: Mapping[str, Path]) -> str:
    return files_digest((directory, _FILES[key]) for key, directory in files.items())
