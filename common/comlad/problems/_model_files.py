"""Locate and verify the files of a pretrained model, in a directory or on the Hugging Face Hub.

The server chooses the model that its devices load, so code and pickles are never accepted: only
configurations, vocabularies and safetensors are downloaded.
"""

import json
import re
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache, partial
from hashlib import file_digest, sha256
from os.path import isdir
from pathlib import Path, PurePath
from typing import Any

from comlad.config import is_reference, require, unreadable
from comlad.errors import ConfigError
from comlad.problems._neural_network import blaming, setting_error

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
_INDEX = "model.safetensors.index.json"
_MODEL_FILES = ("generation_config.json", "model*.safetensors", "preprocessor_config.json", _INDEX)
# The file patterns for each key of [problem] that names a directory.
FILES = {"model": (*_TOKENIZER_FILES, *_MODEL_FILES), "tokenizer": _TOKENIZER_FILES}

# Keys of config.json that refer to kernels on the Hub, which are code, or to other weight files.
_EXTERNAL_REFERENCE = re.compile(
    r'"(\w*_implementation\w*(?=": (?:\{|"[^"]*/))|transformers_weights|checkpoint_path)"'
)


def is_directory(name: str) -> bool:
    """Return True if the name is a path; names on the Hub never start with a dot or a slash."""
    return name.startswith((".", "/")) and not is_reference(name)


def with_absolute_path(name: str, start: PurePath) -> str:
    """Resolve a directory against `start`; a name on the Hub stays unchanged."""
    return str(Path(start, name).resolve()) if is_directory(name) or isdir(start / name) else name


def find_directory(name: str, code: Sequence[Path]) -> str:
    """Find the subdirectory of a --code directory that has the same name as the server's."""
    last = PurePath(name).name
    for directory in code:
        if last not in ("", "..") and isdir(directory / last):
            return str((directory / last).absolute())
    message = f"the model directory {last!r} was not found; copy it into DIR and pass --code DIR"
    raise ConfigError(message, key="--code", code="missing")


def local_directory(key: str, name: str, revision: str | None) -> Path:
    """The local directory of a model or tokenizer; for the Hub, it is named after the commit."""
    if not is_directory(name):
        return _downloaded(key, name, revision if key == "model" else None)
    require(isdir(name), key, name, "must be an existing directory", code="unreadable")
    return Path(name)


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
        config = json.dumps(json.loads((directory / "config.json").read_bytes()))
        if (directory / _INDEX).exists():
            shards = {*json.loads((directory / _INDEX).read_bytes())["weight_map"].values()}
            if not shards <= weights:
                raise setting_error("model", name, f"lacks files that {_INDEX} lists", "missing")
    except (OSError, ValueError, KeyError) as error:
        problem = f"is not in the format of save_pretrained ({error})"
        raise setting_error("model", name, problem, "unreadable") from error
    if found := _EXTERNAL_REFERENCE.search(config):
        problem = f"sets {found[1]} in config.json; if you trust it, load it with FILE.py:FUNCTION"
        raise setting_error("model", name, problem)


def files_digest(directories: Mapping[str, Path]) -> str:
    """The SHA-256 of the names and contents of the model's and the tokenizer's files."""
    digest = sha256()
    for key, directory in directories.items():
        for path in sorted({path for pattern in FILES[key] for path in directory.glob(pattern)}):
            try:
                status = path.stat()
                digest.update(path.name.encode())
                digest.update(_contents_digest(path, status.st_size, status.st_ctime_ns))
            except OSError as error:
                raise unreadable(path, error) from error
    return digest.hexdigest()


@lru_cache(256)
def _contents_digest(path: Path, *_version: int) -> bytes:
    with path.open("rb") as file:
        return file_digest(file, "sha256").digest()


@lru_cache(16)
def _downloaded(key: str, name: str, revision: str | None) -> Path:
    from huggingface_hub import snapshot_download, utils

    files = {"revision": revision, "allow_patterns": list(FILES[key]), "ignore_patterns": ["*/*"]}
    download: Callable[..., Any] = partial(snapshot_download, name, **files)
    had_bars = not utils.are_progress_bars_disabled()
    with suppress(OSError, ValueError):  # show progress only on a terminal, for real downloads
        if not sys.stderr.isatty() or download(local_files_only=True):
            utils.disable_progress_bars()
    problem = "is not a directory, and downloading it from Hugging Face failed"
    try:
        with blaming(key, name, problem, "unreadable"):
            return Path(download())
    finally:
        if had_bars:
            utils.enable_progress_bars()
