"""Classes and functions from Python files, to which an experiment refers by "FILE.py:NAME".

`kind = "./my_attack.py:Mirror"` names a part's class, any other key a function, such as
`model = "./nets.py:cnn"`. Only `load_parts` and `load_announced_parts` run a file. The first is for
experiment files and options on this machine. The second is for what a server names to devices, by
file name and SHA-256; it searches only directories given with --code. `loaded_part` and
`loaded_function` run nothing, so that no message can make a process run a file.
"""

import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import is_dataclass
from hashlib import sha256
from importlib import invalidate_caches
from importlib.machinery import ModuleSpec
from importlib.util import find_spec, module_from_spec
from itertools import count, takewhile
from os.path import isfile
from pathlib import Path, PurePath
from types import ModuleType
from typing import Any

from comlad.config._checks import NEEDS_PYTORCH, error_context, invalid, unknown, unreadable
from comlad.errors import ConfigError

# The newest version of each file with its digest; the classes and functions by reference, with
# the absolute path of the file; the reference of each class.
_modules: dict[Path, tuple[bytes, ModuleType]] = {}
_loaded: dict[str, Callable[..., Any]] = {}
_references: dict[type[Any], str] = {}

# In the name of a source of data, stands for the id of the device.
DEVICE_ID = "{device}"

_LOAD_FIRST = "must be loaded first, by read_experiment or load_parts"


def is_reference(value: object) -> bool:
    """Whether a value names a class or function in a Python file: "FILE.py:NAME"."""
    return isinstance(value, str) and (".py:" in value or value.endswith(".py"))


def load_parts(tables: Any, directory: PurePath | None = None) -> Any:
    """Load the classes and functions to which nested tables refer; returns absolute references.

    Args:
        tables: A table, a list of tables, or any other value, which is returned as it is.
        directory: Where relative paths start (default: the current directory).

    Raises:
        ConfigError: A file cannot be loaded, or has no such dataclass or function.
    """

    def load(key: str, reference: str) -> str:
        path, name = _split(key, reference)
        with error_context(f"{key} = {reference!r}:"):
            return _load(key, (directory or Path()) / path, name)

    return _replace_references(tables, load)


def loaded_part(kind: str) -> type[Any]:
    """The class of a kind with an absolute path; raises ConfigError if it was not loaded."""
    part = _loaded.get(kind)
    if not isinstance(part, type):
        raise invalid("kind", kind, _LOAD_FIRST)
    return part


def loaded_function(reference: str) -> Callable[..., Any]:
    """The function that a parameter names: "FILE.py:FUNCTION" with an absolute path.

    Raises:
        ConfigError: It was not loaded. `read_experiment` loads all functions of an experiment.
    """
    if reference not in _loaded:
        file, _, name = reference.rpartition(":")
        if Path(file) in _modules:
            _member("function", Path(file), name)  # a better error, if there is none of that name
        raise invalid("function", reference, _LOAD_FIRST)
    return _loaded[reference]


def reference_of(part: object) -> str | None:
    """The kind of a part whose class was loaded from a file; None for other parts."""
    return _references.get(type(part))


def referenced_files(tables: Any) -> dict[Path, bytes]:
    """The SHA-256 of each Python file to which loaded tables refer, from when it was run."""
    digests = {}

    def add(key: str, reference: str) -> str:
        path = Path(_split(key, reference)[0])
        if path not in _modules:
            raise invalid(key, reference, _LOAD_FIRST)
        digests[path] = _modules[path][0]
        return reference

    _replace_references(tables, add)
    return digests


def without_directories(tables: Any) -> tuple[Any, dict[str, bytes]]:
    """Loaded tables as a server sends them to devices, and the SHA-256 of each file by its name.

    Raises:
        ConfigError: Two of the files have the same name.
    """
    digests: dict[str, bytes] = {}
    for path, digest in referenced_files(tables).items():
        if digests.setdefault(path.name, digest) != digest:
            raise ConfigError(f"{path}: must not have the name of another file; devices go by it")
    return _replace_references(tables, lambda _, reference: PurePath(reference).name), digests


def load_announced_parts(
    tables: Any, digests: Mapping[str, bytes], directories: Sequence[Path]
) -> Any:
    """Load the classes and functions that a server names, as `load_parts` does.

    Args:
        tables: From `without_directories` at the server.
        digests: As `tables`.
        directories: Those given with --code.

    Raises:
        ConfigError: None of the directories has such a file with the server's text.
    """

    def load(key: str, reference: str) -> str:
        file, name = _split(key, reference)
        if file != PurePath(file).name:
            raise invalid(key, reference, "must be FILE.py:NAME without a directory")
        return _load(key, _find(file, digests.get(file), directories), name)

    return _replace_references(tables, load)


def _replace_references(tables: Any, replace: Callable[[str, str], str]) -> Any:
    """Copy nested tables with `replace(key, reference)` in place of each reference."""
    if isinstance(tables, Mapping):
        return {
            key: replace(key, value) if is_reference(value) else _replace_references(value, replace)
            for key, value in tables.items()
        }
    if isinstance(tables, list):
        return [_replace_references(value, replace) for value in tables]
    return tables


def _split(key: str, reference: str) -> tuple[str, str]:
    path, _, name = reference.rpartition(":")
    if not path.endswith(".py") or not name:
        example = "CLASS, for example ./my_attack.py:Mirror"
        if key != "kind":
            example = "FUNCTION, for example ./my_model.py:network"
        raise invalid(key, reference, f"must be FILE.py:{example}")
    return path, name


def _find(file: str, digest: bytes | None, directories: Sequence[Path]) -> Path:
    """The file of that name with that digest in one of the directories."""
    if not directories:
        raise ConfigError(
            f"--code is missing: must be the directory of {file}, which the run needs"
        )
    # Path.is_file would raise OSError for a name that is too long.
    found = [path for directory in directories if isfile(path := directory / file)]
    for path in found:
        if sha256(_read(path)).digest() == digest:
            return path
    if found:
        raise ConfigError(f"--code: {found[0]} must have the same text as the server's")
    raise ConfigError(f"--code {', '.join(map(str, directories))}: must have {file}")


def _load(key: str, path: PurePath, name: str) -> str:
    """Load a dataclass, if the key is `kind`, or else a function; returns its reference.

    With {device} in the name, the key `data` names one function for each device.
    """
    path = Path(path).resolve()
    _, module = _run(path)
    names = [name]
    if key == "data" and DEVICE_ID in name:
        numbered = (name.replace(DEVICE_ID, str(device)) for device in count())
        names = list(takewhile(lambda each: each in vars(module), numbered))
    for each in names:
        member = _loaded[f"{path}:{each}"] = _member(key, path, each)
        if key == "kind":
            _references[member] = f"{path}:{each}"
    return f"{path}:{name}"


def _member(key: str, path: Path, name: str) -> Any:
    """The dataclass or function of that name in a file that has been run."""
    members = vars(module := _modules[path][1])
    fits, what = (_is_part, "dataclass") if key == "kind" else (callable, "function")
    if name not in members:
        own = [key for key, value in members.items() if fits(value) and _is_from(module, value)]
        raise unknown(f"{what} of {path}", name, own)
    if not fits(members[name]):
        raise ConfigError(f"{name} of {path}: must be a {what}")
    return members[name]


def _is_part(value: object) -> bool:
    return isinstance(value, type) and is_dataclass(value)


def _is_from(module: ModuleType, value: object) -> bool:
    return getattr(value, "__module__", None) == module.__name__


def _run(path: Path) -> tuple[bytes, ModuleType]:
    """Run a file as a module, unless it was run before with the same text."""
    text = _read(path)
    digest = sha256(text).digest()
    if path in _modules and _modules[path][0] == digest:
        return _modules[path]
    if str(path.parent) not in sys.path:
        sys.path.append(str(path.parent))  # for modules beside the file, and spawned processes
    module, imported = _new_module(path), set(sys.modules)
    sys.modules[module.__name__] = module  # dataclasses and pickle look it up by name
    try:
        exec(compile(text, str(path), "exec"), vars(module))
    except (Exception, SystemExit) as error:
        del sys.modules[module.__name__]
        if isinstance(error, ModuleNotFoundError) and error.name == "torch":
            raise ConfigError(f"{path} {NEEDS_PYTORCH}") from error
        raise ConfigError(f"{path} cannot be loaded: {_last_line(error, path)}") from error
    # A file that it has imported must not be run again: pickle would find other classes.
    for name in sys.modules.keys() - imported:
        if isfile(beside := path.parent / f"{name}.py") and _import_spec(beside) is not None:
            _modules[beside] = sha256(_read(beside)).digest(), sys.modules[name]
    _modules[path] = digest, module
    return _modules[path]


def _new_module(path: Path) -> ModuleType:
    """An empty module for a file, with the name by which any process imports it, if any."""
    invalidate_caches()  # the file may be newer than Python's list of the directory
    if (spec := _import_spec(path)) is not None:
        return module_from_spec(spec)
    # It must not hide another module. The error of pickle quotes this name.
    module = ModuleType(f"{path} (rename it: import {path.stem} does not find this file)")
    module.__file__ = str(path)
    return module


def _import_spec(path: Path) -> ModuleSpec | None:
    """The spec with which `import NAME` would load the file NAME.py; None if it would not."""
    try:
        spec = None if "." in path.stem else find_spec(path.stem)
    except ValueError:  # a module of that name was made without a file
        return None
    return spec if spec and spec.origin and Path(spec.origin).resolve() == path else None


def _read(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except (OSError, ValueError) as error:  # ValueError: a null character in the path
        raise unreadable(path, error) from error


def _last_line(error: BaseException, path: Path) -> str:
    """The last line of an exception's traceback, after the line number in the file."""
    line, trace = None, error.__traceback__
    while trace is not None:
        if trace.tb_frame.f_code.co_filename == str(path):
            line = trace.tb_lineno
        trace = trace.tb_next
    place = "" if line is None else f"line {line}: "
    return f"{place}{type(error).__name__}: {error}"
