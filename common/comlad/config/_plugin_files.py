"""Load the classes and functions that an experiment references as "FILE.py:NAME".

The key `kind` references a component class ("./my_attack.py:Mirror"); any other key references a
function (`model = "./nets.py:cnn"`). Only two functions execute files. `load_references` handles
local experiment files and options. `load_announced_references` handles the files that a server
announces by name and SHA-256, and searches only the --code directories. Lookups never execute a
file, so a network message cannot make a process run code that its user did not provide.

A file's identity includes the local files that it imports.
"""

import ast
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import is_dataclass
from functools import lru_cache
from hashlib import sha256
from importlib import import_module, invalidate_caches
from importlib.machinery import ModuleSpec
from importlib.util import find_spec, module_from_spec
from inspect import getmodule
from itertools import count, takewhile
from os.path import isfile
from pathlib import Path, PurePath
from traceback import walk_tb
from types import ModuleType
from typing import Any

from comlad.config._checks import NEEDS_PYTORCH, error_context, invalid, read_file, require
from comlad.config._names import unknown
from comlad.errors import ConfigError

# The latest version of each file, with its `source_digests`.
_modules: dict[Path, tuple[dict[str, bytes], ModuleType]] = {}
_loaded: dict[str, Callable[..., Any]] = {}  # by reference, with an absolute path
_references: dict[type[Any], str] = {}

# The placeholder for the device ID in the name of a data source.
DEVICE_ID = "{device}"
_INIT = "__init__.py"


def is_reference(value: object) -> bool:
    """Return True if the value has the form "FILE.py:NAME" or "FILE.py"."""
    return isinstance(value, str) and (".py:" in value or value.endswith(".py"))


def load_references(tables: Any, directory: PurePath | None = None) -> Any:
    """Load everything that nested tables reference, and return them with absolute paths.

    Relative paths start from `directory` (default: the current directory).
    """

    def load(key: str, reference: str) -> str:
        path, name = _split(key, reference)
        with error_context(f"{key} = {reference!r}:"):
            return _load(key, (directory or Path()) / path, name)

    return _replace_references(tables, load)


def loaded_class(kind: str) -> type[Any]:
    """Look up a class by its absolute reference; raises ConfigError if it is not loaded."""
    if not isinstance(component := _loaded.get(kind), type):
        raise _not_loaded("kind", kind)
    return component


def loaded_function(reference: str) -> Callable[..., Any]:
    """Look up a function by its absolute reference; raises ConfigError if it is not loaded."""
    if reference not in _loaded:
        file, _, name = reference.rpartition(":")
        if Path(file) in _modules:
            _member("function", Path(file), name)  # raises a better error for an unknown name
        raise _not_loaded("function", reference)
    return _loaded[reference]


def reference_of(component: object) -> str | None:
    """The reference of a component's class, or None if it was not loaded from a file."""
    return _references.get(type(component))


def referenced_files(tables: Any) -> dict[Path, bytes]:
    """The SHA-256 of each referenced Python file and its local imports, as they were loaded."""
    return {root / name: digest for root, name, digest in _sources(tables)}


def without_directories(tables: Any) -> tuple[Any, dict[str, bytes]]:
    """Make references relative to their `import_root`; also return the digests by file name."""
    digests: dict[str, bytes] = {}
    for root, name, digest in _sources(tables):
        if digests.setdefault(name, digest) != digest:
            message = f"two plug-in files are named {name}, so devices cannot tell them apart"
            raise ConfigError(f"{message}; rename {root / name}", code="conflict")

    def relative(key: str, reference: str) -> str:
        return Path(reference).relative_to(import_root(Path(_split(key, reference)[0]))).as_posix()

    return _replace_references(tables, relative), digests


def load_announced_references(
    tables: Any, digests: Mapping[str, bytes], directories: Sequence[Path]
) -> Any:
    """Load the references that a server sent; a --code directory must contain identical files."""

    def load(key: str, reference: str) -> str:
        file, name = _split(key, reference)
        is_inside = not file.startswith("/") and ".." not in PurePath(file).parts
        require(is_inside, key, reference, "must be inside a --code directory")
        path = _find(file, digests.get(file), directories).resolve()
        # Follow this host's imports, so that a server cannot probe for unrelated files.
        for other, digest in source_digests(path).items():
            if (imported := import_root(path) / other) != path and digests.get(other) != digest:
                message = f"{imported}, which {file} imports, differs from the server's file"
                fix = "copy the server's version there"
                raise ConfigError(f"{message}; {fix}", key="--code", code="mismatch")
        return _load(key, path, name)

    return _replace_references(tables, load)


def _sources(tables: Any) -> list[tuple[Path, str, bytes]]:
    """The import root, relative name and digest of all files behind the references."""
    sources: list[tuple[Path, str, bytes]] = []

    def add(key: str, reference: str) -> None:
        if (path := Path(_split(key, reference)[0])) not in _modules:
            raise _not_loaded(key, reference)
        sources.extend((import_root(path), *source) for source in _modules[path][0].items())

    _replace_references(tables, add)
    return sources


def _not_loaded(key: str, reference: str) -> ConfigError:
    message = f"{reference} is not loaded; call read_experiment or load_references first"
    return ConfigError(message, key=key, code="unknown-name")


def _replace_references(tables: Any, replace: Callable[[str, str], object]) -> Any:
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
        form = "FILE.py:CLASS" if key == "kind" else "FILE.py:FUNCTION"
        raise invalid(key, reference, f"must have the form {form}")
    return path, name


def _find(file: str, digest: bytes | None, directories: Sequence[Path]) -> Path:
    # Path.is_file would raise OSError for a name that is too long.
    found = [path for directory in directories if isfile(path := directory / file)]
    # A file in a subdirectory must belong to a package that the directory contains.
    found = [path for path in found if import_root(path) in directories or "/" not in file]
    for path in found:
        if sha256(read_file(path)).digest() == digest:
            return path
    if found:
        message = f"{found[0]} differs from the server's file; copy the server's version there"
        raise ConfigError(message, key="--code", code="mismatch")
    message = f"the experiment requires {file}; pass the directory that contains it with --code"
    raise ConfigError(message, key="--code", code="missing")


def _load(key: str, path: PurePath, name: str) -> str:
    """Return the absolute reference; a {device} in `data` loads one function per device."""
    path = Path(path).resolve()
    module = _execute(path)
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
    members = vars(module := _modules[path][1])
    fits, what = (_is_component, "dataclass") if key == "kind" else (callable, "function")
    if name not in members:
        own = [key for key, value in members.items() if fits(value) and getmodule(value) is module]
        raise ConfigError(f"{path}: {unknown(what, name, own)}", code="unknown-name")
    if not fits(members[name]):
        raise ConfigError(f"{name} in {path} is not a {what}", code="wrong-type")
    return members[name]


def _is_component(value: object) -> bool:
    return isinstance(value, type) and is_dataclass(value)


def _execute(path: Path) -> ModuleType:
    """Execute a file as a module, unless the same content is already loaded."""
    root = import_root(path)
    digests = source_digests(path)
    if path in _modules and _modules[path][0] == digests:
        return _modules[path][1]
    _forget_edited(path, {root / name: digest for name, digest in digests.items()})
    # For imported files and spawned processes.
    sys.path += [x for x in dict.fromkeys(map(str, (root, path.parent))) if x not in sys.path]
    invalidate_caches()  # the file may be newer than Python's cached directory listing
    try:
        module = _run(path, root)
    except (Exception, SystemExit) as error:
        if isinstance(error, ModuleNotFoundError) and error.name == "torch":
            raise ConfigError(f"{path} {NEEDS_PYTORCH}", code="not-installed") from error
        frames = walk_tb(error.__traceback__)
        lines = [line for frame, line in frames if frame.f_code.co_filename == str(path)]
        place = f"line {lines[-1]}: " if lines else ""
        message = f"{path} cannot be loaded: {place}{type(error).__name__}: {error}"
        if "relative import" in message:
            message += "; add an __init__.py to each directory of its package"
        raise ConfigError(message, code="unreadable") from error
    _modules[path] = digests, module
    return module


def _forget_edited(path: Path, files: Mapping[Path, bytes]) -> None:
    """Remove modules from Python's cache if they may be older than their files."""
    known = {import_root(x) / name: y for x in _modules for name, y in _modules[x][0].items()}
    is_edited = any(known.get(file, digest) != digest for file, digest in files.items())
    stale = {*map(str, files if is_edited else {path} - known.keys())}
    for name, module in list(sys.modules.items()):
        is_stale = type(module) is ModuleType and vars(module).get("__file__") in stale
        if is_stale and name != "__main__":
            del sys.modules[name]


def _run(path: Path, root: Path) -> ModuleType:
    """Execute a file, under its importable name if it has one."""
    parts = path.relative_to(root).with_suffix("").parts
    if path.parent != root:
        if _import_spec(parts[0], root / parts[0] / _INIT) is None:
            raise ImportError(f"a different package is also named {parts[0]}; rename one of them")
        return import_module(".".join(parts).removesuffix(".__init__"))
    if (spec := _import_spec(path.stem, path)) is None:
        # This name cannot shadow a real module, and it explains the fix in pickle's error message.
        module = ModuleType(f"{path} (rename it: import {path.stem} does not find this file)")
        module.__file__ = str(path)
    elif path.stem in sys.modules:  # pickle would see two versions of its classes
        return sys.modules[path.stem]
    else:
        module = module_from_spec(spec)
    sys.modules[module.__name__] = module  # dataclasses and pickle look it up by name
    try:
        exec(compile(read_file(path), str(path), "exec"), vars(module))
    except BaseException:
        del sys.modules[module.__name__]
        raise
    return module


def _import_spec(name: str, path: Path) -> ModuleSpec | None:
    """The spec with which `import NAME` would load this file; None if it would not."""
    try:
        spec = None if "." in name else find_spec(name)
    except ValueError:  # a module with that name exists but has no file
        return None
    return spec if spec and spec.origin and Path(spec.origin).resolve() == path else None


def import_root(path: Path) -> Path:
    """The directory that contains a file's top-level package, or otherwise the file itself."""
    if path.match("comlad_lab/study/shipped/*"):  # these plug-ins are used as standalone files
        return path.parent
    return next(x for x in path.parents if not (x.name.isidentifier() and isfile(x / _INIT)))


def source_digests(path: Path) -> dict[str, bytes]:
    """The SHA-256 of a file and of its direct and indirect imports, by path from `import_root`.

    Every import statement counts, even inside a function. Files outside the root do not, nor do
    other installed libraries.
    """
    root = import_root(path)
    digests = dict[str, bytes]()
    waiting = [path]
    is_installed = root.name in ("site-packages", "dist-packages")
    scope = root / path.relative_to(root).parts[0] if is_installed else root
    while waiting:
        file = waiting.pop()
        if not file.is_relative_to(scope):
            continue
        if (name := file.relative_to(root).as_posix()) not in digests:
            digests[name] = sha256(text := read_file(file)).digest()
            waiting += _module_files(root, file.relative_to(root).parent.parts)
            for level, parts in _imports(text):
                for start in file.parents[level - 1 : level] if level else (root, path.parent):
                    waiting += _module_files(start, parts)
    return digests


def _module_files(start: Path, parts: tuple[str, ...]) -> Iterator[Path]:
    """The files that importing a dotted name executes, including those of its packages."""
    for part in parts:
        yield from filter(isfile, (start / f"{part}.py", start / part / _INIT))
        start /= part


@lru_cache(256)
def _imports(text: bytes) -> list[tuple[int, tuple[str, ...]]]:
    """The number of leading dots and the dotted name of everything that a source imports."""
    names = []
    with suppress(SyntaxError, ValueError):  # executing the file reports the error
        for node in ast.walk(ast.parse(text)):
            if isinstance(node, ast.Import):
                names += [(0, alias.name) for alias in node.names]
            elif isinstance(node, ast.ImportFrom):
                names += [(node.level, f"{node.module or ''}.{alias.name}") for alias in node.names]
    return [(level, tuple(name.strip(".").split("."))) for level, name in names]
