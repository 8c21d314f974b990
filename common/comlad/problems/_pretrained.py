"""Pretrained models: their settings, and their files in a directory or on the Hugging Face Hub.

The server chooses the model that its devices load, so code and pickles are never accepted: only
configurations, vocabularies and safetensors are downloaded. This module does not import PyTorch.
"""

# Redeclaring an inherited field as a ClassVar removes it from the dataclass and from [problem].
# mypy: disable-error-code="misc"

import json
import re
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import lru_cache, partial
from hashlib import file_digest, sha256
from os.path import isdir
from pathlib import Path, PurePath
from typing import Annotated, Any, ClassVar, Literal, Self

from comlad.config import (
    PositiveFloat,
    Validated,
    is_reference,
    require,
    unreadable_file_error,
)
from comlad.errors import ConfigError
from comlad.problems._neural_network import NeuralNetwork, blaming, importing_extra, setting_error
from comlad.problems._tokenizer_checks import check_configurations
from comlad.system.paths import peer_path

_TOKENIZER_FILES = (
    "added_tokens.json",
    "chat_template.jinja",
    "config.json",
    "merges.txt",
    "special_tokens_map.json",
    "tokenizer*.json",
    "vocab.json",
    "vocab.txt",
    "*.model",  # SentencePiece
)
_SHARD_INDEX = "model.safetensors.index.json"
_MODEL_FILES = (
    "generation_config.json",
    "model*.safetensors",
    "preprocessor_config.json",  # of a multimodal language model
    _SHARD_INDEX,
)
# Maps each key of [problem] that names a directory to the files that are downloaded and hashed.
_FILE_PATTERNS = {"model": (*_TOKENIZER_FILES, *_MODEL_FILES), "tokenizer": _TOKENIZER_FILES}

# This matches the keys of config.json that would make transformers load unchecked files: kernels
# from the Hub, which are code, or weights or a configuration from a different path.
_EXTERNAL_REFERENCE = re.compile(
    r'"('
    r'\w*_implementation\w*(?=": (?:\{|"[^"]*[/\\]))'  # with a table, a slash or an escape
    r'|backbone(?=": ")'
    r"|transformers_weights"
    r"|checkpoint_path"
    r')"'
)
_HUB_NAME = re.compile(r"\w[\w.-]*(/[\w.-]+)?")
_Layers = Annotated[tuple[str, ...], lambda names: len(names) > 0, "must name at least one layer"]


@dataclass(frozen=True, slots=True)
class Lora(Validated):
    """Low-rank adapters (Hu et al., ICLR 2022): a frozen weight W acts as W + (α / r) B A.

    Only the matrices B and A are trained. B has r columns, and A has r rows.

    Args:
        rank: r, the rank of the adapters.
        alpha: α, the scale of the adapters (default: twice the rank).
        targets: The names of the layers to adapt, or "all" (default: chosen by the peft library).
    """

    rank: Annotated[int, lambda rank: 1 <= rank <= 4096, "must be from 1 to 4096"] = 8
    alpha: PositiveFloat | None = None
    targets: _Layers | Literal["all"] | None = None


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

    MODULES: ClassVar[tuple[str, ...]] = ("torch", "transformers", "peft")

    model: str
    revision: str | None = None
    sha256: str | None = None
    lora: Lora | None = None
    dtype: Literal["float32", "bfloat16"] | None = None
    dropout: bool = False

    # These inherited keys apply only to tables, so they are fixed.
    label: ClassVar[str] = "label"
    standardize: ClassVar[bool] = False
    owner: ClassVar[None] = None
    columns: ClassVar[None] = None
    means: ClassVar[None] = None
    deviations: ClassVar[None] = None
    label_scale: ClassVar[None] = None

    def __post_init__(self) -> None:
        NeuralNetwork.__post_init__(self)
        if not self._is_on_hub:
            self._forbid(("revision",), "can only be set for a model on the Hugging Face Hub")

    @property
    def directories(self) -> list[Path]:
        """The local model and tokenizer directories, which devices need copies of."""
        return [Path(name) for name in self._source_names.values() if _is_directory(name)]

    @property
    def local_files(self) -> list[Path]:
        """The files in `directories` that belong to the model or its tokenizer."""
        paths: list[Path] = []
        for key, name in self._source_names.items():
            if _is_directory(name):
                paths += _files_in(Path(name), key)
        return paths

    def resolve_paths(self, directory: PurePath) -> Self:
        problem = NeuralNetwork.resolve_paths(self, directory)
        return problem._with_directories(
            lambda name: str(Path(directory, name).resolve()), base=directory
        )

    def pinned(self) -> Self:
        """Return a copy whose `revision` and `sha256` identify this host's model files.

        The files are downloaded if necessary, and directories become absolute paths.
        """
        problem = self._with_directories(lambda name: str(Path(name).resolve()))
        files = problem.files()
        if not files:
            return problem
        revision = files["model"].name if self._is_on_hub else None
        return replace(problem, revision=revision, sha256=_files_digest(files))

    def announced(self) -> Self:
        """The problem as the server sends it, with directory names instead of full paths."""
        return self._with_directories(lambda name: f"./{PurePath(name).name}")

    def on_device(self, code: Sequence[Path]) -> Self:
        """Replace the directories that the server announced with this device's copies.

        Args:
            code: The --code directories, one of which must contain each announced directory.

        Raises:
            ConfigError: A name is unsafe, a directory is not found, or the server did not send
                `sha256`.
        """
        # The digest proves that the server has the same files. Without it, a server could name a
        # private model on this device, and obtain its gradients.
        if self.sha256 is None and self._source_names:
            message = f"the server did not send the sha256 of the model {self.model!r}"
            raise ConfigError(message, key="sha256", code="missing")

        # A name on the Hub and its revision also become paths, in the Hub's cache.
        fix = "rename it on the server and on this device"
        for key, name in self._source_names.items():
            peer_path(name, subject=f"the server's {key}", fix=fix, key=key)
        if self.revision is not None:
            fix = "set problem.revision to a commit on the server"
            peer_path(self.revision, subject="the server's revision", fix=fix, key="revision")
        return self._with_directories(lambda name: _find_directory(name, code))

    def files(self) -> dict[str, Path]:
        """Map "model" and "tokenizer" to their local directories, downloading them if necessary.

        A key is absent if its setting is unset or references a function.

        Raises:
            ConfigError: A directory is missing, a download fails, a configuration names a
                different file, or `sha256` does not match.
        """
        files = {}
        for key, name in self._source_names.items():
            if _is_directory(name):
                require(isdir(name), key, name, "must be an existing directory", code="unreadable")
                files[key] = Path(name)
            else:
                revision = self.revision if key == "model" else None
                files[key] = _downloaded(key, name, revision)
            check_configurations(key, name, files[key])

        digest = _files_digest(files)
        if self.sha256 is not None and self.sha256 != digest:
            directories = " and ".join(str(directory) for directory in files.values())
            problem = f"does not match the files in {directories}"
            fix = (
                "all hosts must use the same model and tokenizer for the whole run, with the same "
                "line endings, which Git on Windows may convert"
            )
            raise setting_error("sha256", self.sha256, f"{problem}; {fix}", "mismatch")
        return files

    @property
    def _source_names(self) -> dict[str, str]:
        """Map "model" and "tokenizer" to their values, omitting unset keys and functions."""
        names = {}
        for key in _FILE_PATTERNS:
            name = getattr(self, key, None)
            if name is not None and not is_reference(name):
                names[key] = name
        return names

    @property
    def _is_on_hub(self) -> bool:
        return not is_reference(self.model) and not _is_directory(self.model)

    def _with_directories(self, move: Callable[[str], str], base: PurePath | None = None) -> Self:
        """Return a copy in which each model or tokenizer directory is replaced by `move(path)`.

        A name such as "org/model" normally refers to the Hub. It counts as a directory instead if
        `base` contains a directory with that name.
        """
        moved: dict[str, Any] = {}
        for key, name in self._source_names.items():
            if _is_directory(name) or (base is not None and isdir(base / name)):
                moved[key] = move(name)
        return replace(self, **moved)


def _is_directory(name: str) -> bool:
    """Return True if the name is a path on any system, and cannot be a name on the Hub."""
    return not _HUB_NAME.fullmatch(name) and not is_reference(name)


def _find_directory(name: str, code: Sequence[Path]) -> str:
    """Find the subdirectory of a --code directory that has the same name as the server's."""
    basename = PurePath(name).name
    for directory in code:
        if isdir(directory / basename):
            return str((directory / basename).absolute())
    message = (
        f"the model directory {basename!r} was not found; copy it into DIR and pass --code DIR"
    )
    raise ConfigError(message, key="--code", code="missing")


def check_model_files(name: str, directory: Path) -> None:
    """Raise ConfigError unless the directory holds a complete, self-contained model."""
    weights = {path.name for path in directory.glob("model*.safetensors")}
    if (directory / "adapter_config.json").exists():
        problem = "is an adapter, not a complete model; to continue a run, use start_from"
        raise setting_error("model", name, problem)
    if not weights:
        problem = "has no model.safetensors; other formats can contain code and are refused"
        raise setting_error("model", name, problem, "missing")

    try:
        config = json.loads((directory / "config.json").read_bytes())
        if (directory / _SHARD_INDEX).exists():
            index = json.loads((directory / _SHARD_INDEX).read_bytes())
            shards = set(index["weight_map"].values())
            if not shards <= weights:
                raise setting_error(
                    "model", name, f"lacks files that {_SHARD_INDEX} lists", "missing"
                )
    except (AttributeError, KeyError, OSError, TypeError, ValueError) as error:
        problem = f"is not in the format of save_pretrained ({error})"
        raise setting_error("model", name, problem, "unreadable") from error

    # Serialize again, so that escapes or spacing in the file cannot hide a key from the pattern.
    if match := _EXTERNAL_REFERENCE.search(json.dumps(config)):
        problem = f"sets {match[1]} in config.json; if you trust it, load it with FILE.py:FUNCTION"
        raise setting_error("model", name, problem)


def _files_in(directory: Path, key: str) -> list[Path]:
    """The files of the "model" or the "tokenizer" in a directory."""
    paths: set[Path] = set()
    for pattern in _FILE_PATTERNS[key]:
        paths.update(directory.glob(pattern))
    return sorted(paths, key=lambda path: path.name)  # on Windows, paths would ignore the case


def _files_digest(directories: Mapping[str, Path]) -> str:
    """The SHA-256 of the names and contents of the model's and the tokenizer's files."""
    digest = sha256()
    for key, directory in directories.items():
        for path in _files_in(directory, key):
            try:
                status = path.stat()
                # On Windows, the ctime is the time of the file's creation.
                version = (status.st_size, status.st_ctime_ns, status.st_mtime_ns)
                digest.update(path.name.encode())
                digest.update(_contents_digest(path, version))
            except OSError as error:
                raise unreadable_file_error(path, error) from error
    return digest.hexdigest()


@lru_cache(256)
def _contents_digest(path: Path, _version: tuple[int, ...]) -> bytes:
    """The SHA-256 of a file. The unused argument invalidates the cache if the file changes."""
    with path.open("rb") as file:
        return file_digest(file, "sha256").digest()


@lru_cache(16)
@importing_extra()
def _downloaded(key: str, name: str, revision: str | None) -> Path:
    """Download from the Hub; the returned directory is named after the commit."""
    from huggingface_hub import snapshot_download, utils

    download: Callable[..., Any] = partial(
        snapshot_download,
        name,
        revision=revision,
        allow_patterns=list(_FILE_PATTERNS[key]),
        ignore_patterns=["*/*", "*\\*", "*:*"],  # names that are paths on any system
    )

    # Show progress only on a terminal, and only if the files are not cached yet.
    had_bars = not utils.are_progress_bars_disabled()
    with suppress(OSError, ValueError):  # raised if the files are not cached
        if not sys.stderr.isatty() or download(local_files_only=True):
            utils.disable_progress_bars()

    problem = "is not a directory, and downloading it from Hugging Face failed"
    try:
        with blaming(key, name, problem, "unreadable"):
            return Path(download())
    finally:
        if had_bars:
            utils.enable_progress_bars()
