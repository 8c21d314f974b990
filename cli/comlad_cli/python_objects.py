"""Replace the Python objects in a [problem] table by values that an experiment file can contain.

Samples are saved to a file whose name is a digest of its contents. Other processes, replays and a
study's cache then treat them like any data file. A function is only registered in this process.
"""

import os
import sys
from annotationlib import Format
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from hashlib import sha256
from inspect import signature
from pathlib import Path
from typing import Any

from comlad.arrays.torch_internals import copy_module
from comlad.config.saved import RESOLVED_FILE
from comlad.errors import ConfigError, describe_exception
from comlad.plugins.live_functions import register_function
from comlad.problems.datasets import encode_samples
from comlad.system.files import discard, write_record

_INPUTS = "inputs"
_DIGITS = 16
_SAMPLE_KEYS = ("data", "test", "validation")


class PythonObjects:
    """Converts the objects of one call of `comlad.run` or `comlad.study`.

    Args:
        out: The output directory, whose subdirectory inputs/ receives the samples.
        is_inprocess: Whether only this process needs the functions.
    """

    def __init__(self, out: Path, *, is_inprocess: bool) -> None:
        self._out = out.resolve()
        self._is_inprocess = is_inprocess
        self._keys: dict[Path, str] = {}  # the setting for which each file was saved

    def replaced(self, value: Any, path: tuple[str, ...] = ()) -> Any:
        """Copy an experiment, a study or overrides, with strings in place of the objects.

        Raises:
            ConfigError: Samples are invalid, or other processes would need a function.
        """
        is_in_problem = path[-2:-1] == ("problem",) and path[-3:-2] != ("script",)
        if is_in_problem and path[-1] in _SAMPLE_KEYS and _is_sample_source(path[-1], value):
            return self._save(f"problem.{path[-1]}", value)
        if is_in_problem and callable(value):
            return self._register(path[-1], value)
        if not isinstance(value, Mapping):
            return value
        return {
            name: self.replaced(item, (*path, *str(name).split(".")))
            for name, item in value.items()
        }

    @contextmanager
    def during_run(self) -> Iterator[None]:
        """Keep the saved files out of error messages, and finally delete the unused ones."""
        try:
            yield
        except ConfigError as error:
            message = str(error)
            for file, key in self._keys.items():
                message = message.replace(str(file), f"the samples passed as {key}")
            raise ConfigError(message, key=error.key, code=error.code) from error
        finally:
            if self._keys:
                self._remove_unused_files()

    def _save(self, key: str, source: Any) -> str:
        try:
            samples = source() if callable(source) else source
        except Exception as error:
            message = f"{key}: the function failed ({describe_exception(error)})"
            raise ConfigError(message, key=key, code="failed") from error

        content, suffix = encode_samples(key, samples)
        digest = sha256(content).hexdigest()[:_DIGITS]
        file = self._out / _INPUTS / f"samples-{digest}{suffix}"
        file.parent.mkdir(parents=True, exist_ok=True)
        write_record(file, content)
        self._keys.setdefault(file, key)
        return str(file)

    def _register(self, name: str, function: Callable[..., Any]) -> str:
        if not self._is_inprocess:
            message = (
                f'problem.{name}: studies and engine="processes" cannot pass a Python object to '
                "their processes; define a function in a file (in a notebook, with %%writefile), "
                'and pass "./FILE.py:FUNCTION"'
            )
            raise ConfigError(message, key=f"problem.{name}", code="conflict")
        return function_reference(name, function)

    def _remove_unused_files(self) -> None:
        """Delete the samples of a run that was refused or overwritten."""
        record = self._out / RESOLVED_FILE
        settings = record.read_text("utf-8") if record.exists() else ""
        for file in self._out.glob(f"{_INPUTS}/samples-{'[0-9a-f]' * _DIGITS}.*"):
            if file.name not in settings:
                discard(file)
        with suppress(OSError):  # it is not empty
            (self._out / _INPUTS).rmdir()


def function_reference(key: str, function: Callable[..., Any]) -> str:
    """Register the value of a key of [problem], such as "model", and return its reference."""
    own_name = getattr(function, "__name__", "")
    name = own_name if own_name.isidentifier() else key
    called = partial(_private_module, function) if key == "model" else function
    return register_function(name, called, definition=function)


def _private_module(model: Any, *arguments: Any) -> Any:
    """Copy a module, or build one and copy it.

    Training takes the parameters out of a module. Even a newly built one may share layers with the
    caller, as in `lambda: nn.Sequential(backbone, head)`.
    """
    module = model if _is_module(model) else model(*arguments)
    if not _is_module(module):
        return module  # the problem reports this
    return copy_module(module)


def _is_module(value: Any) -> bool:
    torch = sys.modules.get("torch")
    return torch is not None and isinstance(value, torch.nn.Module)


def _is_sample_source(key: str, value: Any) -> bool:
    """Return False for ordinary settings, and for the validation function of training scripts."""
    if callable(value):
        return key != "validation" or not _needs_arguments(value)
    if isinstance(value, Mapping):
        return any(hasattr(item, "shape") for item in value.values())
    if isinstance(value, list | tuple):
        return not all(_is_plain(item) for item in value)
    return not _is_plain(value)


def _is_plain(value: Any) -> bool:
    return value is None or isinstance(value, str | int | float | os.PathLike)


def _needs_arguments(function: Callable[..., Any]) -> bool:
    try:
        signature(function, annotation_format=Format.FORWARDREF).bind()
    except TypeError:
        return True
    return False
