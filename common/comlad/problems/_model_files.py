"""The files of a pretrained model, in a directory or on the Hugging Face hub.

A server names the model that its devices load. So nothing here is code or a pickle: only
configurations, vocabularies and safetensors are downloaded.
"""

import json
import re
import sys
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import lru_cache, partial
from hashlib import file_digest, sha256
from os.path import isdir
from pathlib import Path, PurePath
from typing import Any

from comlad.config import invalid, is_reference, require, unreadable
from comlad.errors import ConfigError

TOKENIZER_FILES = (
    "added_tokens.json",
    "chat_template.jinja",
    "config.json",
    "merges.txt",
    "special_tokens_map.json",
    "tokenizer*.json",
    "vocab.json",
    "vocab.txt",
    "*.model",  # of SentencePiece
)
_INDEX = "model.safetensors.index.json"
MODEL_FILES = (
    *TOKENIZER_FILES,
    "generation_config.json",
    "model*.safetensors",
    "preprocessor_config.json",
    _INDEX,
)

# Keys of config.json that name kernels on the hub, which are code, or other files of weights.
_ELSEWHERE = re.compile(
    r'"(\w*_implementation\w*(?=": (?:\{|"[^"]*/))|transformers_weights|checkpoint_path)"'
)


def is_directory(name: str) -> bool:
    """Check whether a model is named by a path: no name on the hub begins with a dot or slash."""
    return name.startswith((".", "/")) and not is_reference(name)


def with_absolute_path(name: str, start: PurePath) -> str:
    """The absolute path if the name is a directory, seen from `start`; else the name."""
    return str(Path(start, name).resolve()) if is_directory(name) or isdir(start / name) else name


def find_directory(name: str, code: Sequence[Path]) -> str:
    """The directory with the last part of a server's path as its name, in those of --code."""
    last = PurePath(name).name
    for directory in code:
        if last not in ("", "..") and isdir(directory / last):
            return str((directory / last).absolute())
    raise ConfigError(f"--code: must be a directory with a copy of the server's directory {last!r}")


def local_directory(key: str, name: str, revision: str | None, patterns: tuple[str, ...]) -> Path:
    """The directory of a model; one of the hub is downloaded, and has the name of its commit.

    Raises:
        ConfigError: There is no such model; names the key.
    """
    if not is_directory(name):
        return _downloaded(key, name, revision, patterns)
    require(isdir(name), key, name, "must be a directory that exists")
    return Path(name)


def check_model_files(name: str, directory: Path) -> None:
    """Raise ConfigError unless the directory has a whole model, and refers to nothing else."""
    requirement = "is an adapter: must be a whole model; start_from continues an earlier run"
    require(not (directory / "adapter_config.json").exists(), "model", name, requirement)
    weights = {path.name for path in directory.glob("model*.safetensors")}
    requirement = "must have model.safetensors: weights in other formats can contain code"
    require(bool(weights), "model", name, requirement)
    try:
        config = json.dumps(json.loads((directory / "config.json").read_bytes()))
        if (directory / _INDEX).exists():
            shards = {*json.loads((directory / _INDEX).read_bytes())["weight_map"].values()}
            require(shards <= weights, "model", name, f"must have all files of {_INDEX}")
    except (OSError, ValueError, KeyError) as error:
        requirement = f"must have the files that save_pretrained writes ({error})"
        raise invalid("model", name, requirement) from error
    if found := _ELSEWHERE.search(config):
        requirement = f"has {found[1]} in config.json: must be loaded by FILE.py:FUNCTION"
        raise invalid("model", name, requirement)


def files_digest(sources: Iterable[tuple[Path, Sequence[str]]]) -> str:
    """The SHA-256 of the names and contents of files, given as directories with patterns."""
    digest = sha256()
    for directory, patterns in sources:
        for path in sorted({path for pattern in patterns for path in directory.glob(pattern)}):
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
def _downloaded(key: str, name: str, revision: str | None, patterns: tuple[str, ...]) -> Path:
    from huggingface_hub import snapshot_download
    from huggingface_hub.utils import (
        are_progress_bars_disabled,
        disable_progress_bars,
        enable_progress_bars,
    )

    files = {"revision": revision, "allow_patterns": list(patterns), "ignore_patterns": ["*/*"]}
    download: Callable[..., Any] = partial(snapshot_download, name, **files)
    had_bars = not are_progress_bars_disabled()
    with suppress(OSError, ValueError):  # only a terminal gets bars, and only for missing files
        if not sys.stderr.isatty() or download(local_files_only=True):
            disable_progress_bars()
    try:
        return Path(download())
    except Exception as error:  # of the hub, its HTTP client or the disk
        reason = str(error).strip().partition("\n")[0]
        requirement = f"must be a directory, or a name on the Hugging Face hub ({reason})"
        raise invalid(key, name, requirement) from error
    finally:
        if had_bars:
            enable_progress_bars()
