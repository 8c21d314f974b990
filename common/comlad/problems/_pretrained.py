"""The settings that all pretrained models share. This module does not import PyTorch."""

# Redeclaring an inherited field as a ClassVar removes it from the dataclass and from [problem].
# mypy: disable-error-code="misc"

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path, PurePath
from typing import Annotated, Any, ClassVar, Literal, Self

from comlad.config import PositiveFloat, Validated, is_reference, require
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


@dataclass(frozen=True, slots=True)
class Lora(Validated):
    """Low-rank adapters (Hu et al., ICLR 2022): a frozen weight W acts as W + (α / r) B A.

    Args:
        rank: r, the rank of the adapters.
        alpha: α, the scale of the adapters (default: twice the rank).
        targets: The names of the layers to adapt, or "all" (default: chosen by the peft library).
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
        dtype: The dtype of the model's computations (default: float32, which is faster on most
            CPUs). A bfloat16 model keeps its dtype by default if its files total at least 1 GB or
            it comes from a function. Updates are always float32.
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
