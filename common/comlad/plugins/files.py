"""Load the classes and functions that an experiment references as "FILE.py:NAME".

The key `kind` references a component class ("./my_attack.py:Mirror"), and any other key references
a function (`model = "./nets.py:cnn"`). `live_functions.py` handles functions without a file.

Only two public functions load files. `load_references` loads the files that a local experiment
file or an option names. `load_server_references` loads the files that a server announces by name
and SHA-256, and it searches only the --code directories. The lookup functions never execute a file,
so a network message cannot make a process run code that its user did not provide.

Two versions of a file count as identical only if the local files that they import are also equal.
Line endings do not count, because Git on Windows converts them, and Python ignores them.
"""

import ast
import os
import sys
from codecs import BOM_UTF8
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import is_dataclass
from functools import lru_cache
from hashlib import sha256
from importlib import import_module, invalidate_caches
from importlib.machinery import ModuleSpec, SourceFileLoader
from importlib.util import find_spec, module_from_spec
from inspect import getmodule
from os.path import isdir, isfile
from pathlib import Path, PurePath
from traceback import walk_tb
from types import CodeType, ModuleType
from typing import Any, NamedTuple, cast
from weakref import WeakKeyDictionary

from comlad.config.checks import error_context, invalid_value_error, read_file
from comlad.config.names import unknown_name_error
from comlad.config.origins import origin_of, written_in
from comlad.errors import ConfigError, brief, describe_exception
from comlad.paths import peer_path
from comlad.plugins.live_functions import check_live_reference, is_live_reference, live_function


class _LoadedFile(NamedTuple):
    digests: dict[str, bytes]  # the SHA-256 of the file and its local imports when it was executed
    module: ModuleType
    code: CodeType  # the file may have been edited since


class _SourceFile(NamedTuple):
    root: Path  # the directory that `import_root` returns for the referenced file
    name: str  # the path relative to `root`
    digest: bytes  # see `source_digest`


class _Import(NamedTuple):
    level: int  # the number of leading dots
    parts: tuple[str, ...]  # the components of the dotted module name


# Maps the path of each executed file to its latest version.
_loaded_files: dict[Path, _LoadedFile] = {}
# Maps each reference, with an absolute path, to the class or function that it names.
_loaded_members: dict[str, Callable[..., Any]] = {}
# Maps each loaded component class to its reference, and to the version of its file.
_class_origins: WeakKeyDictionary[type[Any], tuple[str, _LoadedFile]] = WeakKeyDictionary()

_INIT = "__init__.py"


def is_reference(value: object) -> bool:
    """Return True if the value has the form "FILE.py:NAME" or "FILE.py", or is a live function."""
    if not isinstance(value, str):
        return False
    return ".py:" in value or value.endswith(".py") or is_live_reference(value)


def load_references(tables: Any, directory: PurePath | None = None) -> Any:
    """Execute the files that nested tables reference, and load the classes and functions.

    Args:
        tables: Parsed TOML, which is not modified.
        directory: The directory of the paths that have no origin (default: the working directory).

    Returns:
        A copy of the tables in which every reference has an absolute path.

    Raises:
        ConfigError: A reference is malformed, its file fails to load, or its name is not defined.
    """

    def load(key: str, reference: str) -> str:
        if is_live_reference(reference):
            check_live_reference(key, reference)
            return reference

        path, name = _split_reference(key, reference)
        with error_context(f"{key} = {brief(reference)}:"):
            return _load_reference(key, origin_of(reference) / path, name)

    if directory is not None:
        tables = written_in(tables, directory)
    return _replace_references(tables, load)


def loaded_function(reference: str, key: str = "function") -> Callable[..., Any]:
    """Look up a function or a class; raises a ConfigError about `key` if it is not loaded."""
    function = live_function(reference)
    if function is not None:
        return function
    if reference not in _loaded_members:
        raise _not_loaded(key, reference)
    return _loaded_members[reference]


def reference_of(component: object) -> str | None:
    """The reference of a component's class, or None if it was not loaded from a file."""
    reference, _ = _class_origins.get(type(component), (None, None))
    return reference


def reloaded_class(component: type[Any]) -> type[Any]:
    """Execute the file of a loaded class again, and return the class of this separate module.

    Raises:
        ConfigError: The file cannot be executed twice.
    """
    reference, file = _class_origins[component]
    module_attributes = ("__name__", "__file__", "__package__", "__spec__", "__loader__")
    namespace = {name: getattr(file.module, name, None) for name in module_attributes}
    path, name = _split_reference("kind", reference)
    try:
        exec(file.code, namespace)
    except Exception as error:
        message = (
            f"{path} failed when it was executed again for a copy of {name}: "
            f"{describe_exception(error)}; move code that can run only once to a module that this "
            "file imports"
        )
        raise ConfigError(message, code="unreadable") from error

    reloaded: Any = namespace[name]
    reloaded.__comlad_globals__ = namespace  # in a weak table, it would keep the class alive
    _class_origins[reloaded] = (reference, file)
    return cast("type[Any]", reloaded)


def class_seen_by(owner: type | None, cls: type) -> type:
    """The version of `cls` that the methods of `owner` use, whose file may have been reloaded."""
    if owner is None or owner.__module__ != cls.__module__:
        return cls
    outermost, *inner_names = cls.__qualname__.split(".")
    found = getattr(owner, "__comlad_globals__", {}).get(outermost)
    for name in inner_names:
        found = getattr(found, name, None)
    return found if isinstance(found, type) else cls


def referenced_files(tables: Any) -> dict[Path, bytes]:
    """Map each referenced Python file, and each local file that it imports, to its SHA-256.

    The digests describe the files at the time when they were loaded.
    """
    return {root / name: digest for root, name, digest in _source_files(tables)}


def without_directories(tables: Any) -> tuple[Any, dict[str, bytes]]:
    """Prepare the references in nested tables to be sent to devices.

    Returns:
        A copy of the tables in which each reference is relative to its `import_root`, and a mapping
        from the relative name of each source file to its SHA-256.

    Raises:
        ConfigError: A reference is not loaded, or two different files have the same relative name.
    """
    digests: dict[str, bytes] = {}
    for root, name, digest in _source_files(tables):
        first_digest = digests.setdefault(name, digest)  # stores `digest` if the name is new
        if first_digest != digest:
            message = f"two plug-in files are named {name}, so devices cannot tell them apart"
            raise ConfigError(f"{message}; rename {root / name}", code="conflict")

    def make_relative(key: str, reference: str) -> str:
        if is_live_reference(reference):
            return reference
        file, _ = _split_reference(key, reference)
        root = import_root(Path(file))
        return Path(reference).relative_to(root).as_posix()

    return _replace_references(tables, make_relative), digests


def load_server_references(
    tables: Any, digests: Mapping[str, bytes], directories: Sequence[Path]
) -> Any:
    """Load the references that a server sent, from this host's own copies of the files.

    Args:
        tables: The server's tables, as `without_directories` returned them.
        digests: Maps the relative name of each of the server's source files to its SHA-256.
        directories: The --code directories, which are the only places that are searched.

    Returns:
        A copy of the tables in which every reference has an absolute path on this host.

    Raises:
        ConfigError: A path is unsafe, or a file is missing, differs from the server's version, or
            fails to load.
    """

    def load(key: str, reference: str) -> str:
        file, name = _split_reference(key, reference)
        fix = "rename it on the server and in the --code directory"
        relative = peer_path(file, subject="the server's plugin file", fix=fix, key=key)
        path = _find_in_code_directories(relative, digests.get(file), directories).resolve()

        # Compare only the files that the local copy imports. If every announced name were checked,
        # a server could probe this host for unrelated files.
        for source_name, digest in source_digests(path).items():
            imported = import_root(path) / source_name
            if imported != path and digests.get(source_name) != digest:
                message = f"{imported}, which {file} imports, differs from the server's file"
                fix = "copy the server's version there"
                raise ConfigError(f"{message}; {fix}", key="--code", code="mismatch")
        return _load_reference(key, path, name)

    return _replace_references(tables, load)


def _source_files(tables: Any) -> list[_SourceFile]:
    """The referenced files and their local imports."""
    sources: list[_SourceFile] = []

    def collect(key: str, reference: str) -> None:
        if is_live_reference(reference):
            return
        file, _ = _split_reference(key, reference)
        path = Path(file)
        if path not in _loaded_files:
            raise _not_loaded(key, reference)
        for name, digest in _loaded_files[path].digests.items():
            sources.append(_SourceFile(import_root(path), name, digest))

    _replace_references(tables, collect)  # only visits the references; the copy is unused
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


def _split_reference(key: str, reference: str) -> tuple[str, str]:
    """Split the reference "FILE.py:NAME" into the file and the name."""
    path, _, name = reference.rpartition(":")
    if not path.endswith(".py") or not name:
        form = "FILE.py:CLASS" if key == "kind" else "FILE.py:FUNCTION"
        raise invalid_value_error(key, reference, f"must have the form {form}")
    return path, name


def _find_in_code_directories(
    file: PurePath, digest: bytes | None, directories: Sequence[Path]
) -> Path:
    """Find the file with this name and SHA-256 in the --code directories."""
    candidates = []
    for directory in directories:
        path = directory / file
        if not isfile(path):  # Path.is_file would raise OSError for a name that is too long
            continue
        # A file in a subdirectory must belong to a package that the directory contains.
        is_top_level = len(file.parts) == 1
        if import_root(path) in directories or is_top_level:
            candidates.append(path)

    for path in candidates:
        if source_digest(read_file(path)) == digest:
            return path

    if candidates:
        message = f"{candidates[0]} differs from the server's file; copy the server's version there"
        raise ConfigError(message, key="--code", code="mismatch")
    message = f"the experiment requires {file}; pass the directory that contains it with --code"
    raise ConfigError(message, key="--code", code="missing")


def _load_reference(key: str, path: PurePath, name: str) -> str:
    """Load the class or function `name` from a file, and return its absolute reference."""
    path = Path(path).resolve()
    _load_module(path)

    reference = f"{path}:{name}"
    member = _checked_member(key, path, name)
    _loaded_members[reference] = member
    if key == "kind" and _is_component(member):
        _class_origins[member] = (reference, _loaded_files[path])
    return reference


def _checked_member(key: str, path: Path, name: str) -> Any:
    """Get a function from a loaded file, or the value of a `kind`, which its registry checks."""
    module = _loaded_files[path].module
    members = vars(module)
    is_suitable = _is_component if key == "kind" else callable
    category = "dataclass" if key == "kind" else "function"

    if name not in members:
        choices = [
            member_name
            for member_name, member in members.items()
            if is_suitable(member) and getmodule(member) is module
        ]
        problem = unknown_name_error(category, name, choices)
        raise ConfigError(f"{path}: {problem}", code="unknown-name")
    if key != "kind" and not callable(members[name]):
        raise ConfigError(f"{name} in {path} is not a function", code="wrong-type")
    return members[name]


def _is_component(value: object) -> bool:
    return isinstance(value, type) and is_dataclass(value)


def _load_module(path: Path) -> None:
    """Execute a file as a module, unless the same content is already loaded."""
    root = import_root(path)
    digests = source_digests(path)
    if path in _loaded_files and _loaded_files[path].digests == digests:
        return
    _evict_stale_modules(path, {root / name: digest for name, digest in digests.items()})

    # Extend the search path, so that the file's imports and spawned processes find its neighbors.
    for directory in (str(root), str(path.parent)):
        if directory not in sys.path:
            sys.path.append(directory)
    invalidate_caches()  # the file may be newer than Python's cached directory listing
    _check_local_imports(path, digests)

    try:
        code = compile(read_file(path), str(path), "exec")
        module = _execute_as_module(path, root, code)
    except (Exception, SystemExit) as error:
        raise _load_error(path, error) from error
    _loaded_files[path] = _LoadedFile(digests, module, code)


def _check_local_imports(path: Path, digests: Mapping[str, bytes]) -> None:
    """Raise ConfigError if a file would import a different plug-in's module instead of its own.

    A process has only one module of each name, even if two directories have a file of that name.
    """
    root = import_root(path)
    other_roots = {import_root(loaded) for loaded in _loaded_files} - {root}
    for name, digest in digests.items():
        top_name = PurePath(name).parts[0].removesuffix(".py")
        for other in other_roots:
            if root / name == path or not isfile(other / name):
                continue
            is_different = source_digest(read_file(other / name)) != digest
            top_files = _module_files(other, (top_name,))
            if is_different and any(_import_spec(top_name, file) for file in top_files):
                problem = f"{path} imports {root / name}, but Python would use {other / name}"
                raise ConfigError(f"{problem}; rename one of them", code="conflict")


def _load_error(path: Path, error: BaseException) -> ConfigError:
    """Describe an exception from executing a file, with the line of the file that caused it."""
    frames = walk_tb(error.__traceback__)
    lines = [line for frame, line in frames if frame.f_code.co_filename == str(path)]
    place = f"line {lines[-1]}: " if lines else ""
    message = f"{path} cannot be loaded: {place}{type(error).__name__}: {error}"
    return ConfigError(message, code="unreadable")


def _evict_stale_modules(path: Path, files: Mapping[Path, bytes]) -> None:
    """Remove modules from `sys.modules` if they may be older than their files.

    Args:
        path: The file that is about to be executed.
        files: Maps that file and its local imports to their current SHA-256.
    """
    loaded_digests = {}
    for loaded_path, loaded in _loaded_files.items():
        for name, digest in loaded.digests.items():
            loaded_digests[import_root(loaded_path) / name] = digest

    # A file that was never loaded does not count as edited.
    is_edited = any(loaded_digests.get(file, digest) != digest for file, digest in files.items())
    if is_edited:
        stale = {str(file) for file in files}
    elif path not in loaded_digests:  # a plain import may have loaded an older version
        stale = {str(path)}
    else:
        return

    for name, module in list(sys.modules.items()):
        # A lazy module has a different type, and would load itself when it is inspected.
        is_stale = type(module) is ModuleType and vars(module).get("__file__") in stale
        if is_stale and name != "__main__":
            del sys.modules[name]


def _execute_as_module(path: Path, root: Path, code: CodeType) -> ModuleType:
    """Execute a file, under its importable name if it has one."""
    is_in_package = path.parent != root
    if is_in_package:
        parts = path.relative_to(root).with_suffix("").parts
        package = parts[0]
        if _import_spec(package, root / package / _INIT) is None:
            raise ImportError(f"a different package is also named {package}; rename one of them")
        return import_module(".".join(parts).removesuffix(".__init__"))

    spec = _import_spec(path.stem, path)
    if spec is None:
        # The file cannot be imported by its name, so give the module a name that no import can use.
        # pickle quotes this name when it fails, so the name also tells the user the fix. The fix
        # comes first, because Python quotes the name only up to its first dot.
        name = f"(rename it: import {path.stem} does not find this file) {path}"
        # Without a loader, Python 3.15 warns whenever it formats a traceback through the module.
        module = module_from_spec(ModuleSpec(name, SourceFileLoader(name, str(path))))
        module.__file__ = str(path)
    elif path.stem in sys.modules:
        # Reuse the module. If it were executed again, pickle would see two versions of its classes.
        return sys.modules[path.stem]
    else:
        module = module_from_spec(spec)

    sys.modules[module.__name__] = module  # dataclasses and pickle look it up by name
    try:
        exec(code, vars(module))
    except BaseException:
        del sys.modules[module.__name__]
        raise
    return module


def _import_spec(name: str, path: Path) -> ModuleSpec | None:
    """The spec with which `import NAME` would load this file; None if it would not."""
    if "." in name:
        return None
    try:
        spec = find_spec(name)
    except ValueError:  # a module with that name exists but has no file
        return None
    if spec is None or not spec.origin:
        return None
    return spec if Path(spec.origin).resolve() == path else None


def import_root(path: Path) -> Path:
    """Return the directory that must be on `sys.path` to import a file.

    This is the parent of the file's top-level package. For a file that is not in a package, it is
    the file's own directory.
    """
    if path.match("comlad_cli/study/shipped/*"):  # these plug-ins are used as standalone files
        return path.parent
    directory = path.parent
    while directory.name.isidentifier() and isfile(directory / _INIT):
        directory = directory.parent
    return directory


def normalized_source(source: bytes) -> bytes:
    """Python code as its compiler sees it: with LF line endings, and without a byte order mark."""
    return source.removeprefix(BOM_UTF8).replace(b"\r\n", b"\n").replace(b"\r", b"\n")


def source_digest(source: bytes) -> bytes:
    """The SHA-256 of Python code, which is equal for its copies on all systems."""
    return sha256(normalized_source(source)).digest()


def source_digests(path: Path) -> dict[str, bytes]:
    """Compute the SHA-256 of a file and of the local files that it imports, even indirectly.

    Every import statement is followed, including those inside functions. A file is local if it is
    under the `import_root` of `path`. In site-packages, only files of the same package are local.

    Returns:
        A mapping from each file's path, relative to the import root, to its digest.
    """
    root = import_root(path)
    scope = root
    if root.name in ("site-packages", "dist-packages"):
        package = path.relative_to(root).parts[0]
        scope = root / package

    digests: dict[str, bytes] = {}
    pending_files = [path]
    while pending_files:
        file = pending_files.pop()
        if not file.is_relative_to(scope):
            continue
        relative = file.relative_to(root)
        if relative.as_posix() in digests:
            continue
        source = read_file(file)
        digests[relative.as_posix()] = source_digest(source)

        pending_files += _module_files(root, relative.parent.parts)  # the packages around the file
        for level, parts in _imports(source):
            if level == 0:  # an absolute import, which may start in either directory on sys.path
                pending_files += _module_files(root, parts)
                pending_files += _module_files(path.parent, parts)
            elif level <= len(file.parents):
                pending_files += _module_files(file.parents[level - 1], parts)
    return digests


def _module_files(start: Path, parts: tuple[str, ...]) -> Iterator[Path]:
    """The files that importing a dotted name executes, including those of its packages."""
    directory = start
    for part in parts:
        module = directory / f"{part}.py"
        if isfile(module) and _has_exact_name(module):
            yield module
        directory /= part
        if not isdir(directory) or not _has_exact_name(directory):
            return
        if isfile(directory / _INIT):
            yield directory / _INIT


def _has_exact_name(path: Path) -> bool:
    """Like an import, tell the class Net from net.py, even on Windows and macOS."""
    with suppress(OSError):  # Python cannot import from such a directory either
        return path.name in os.listdir(path.parent)
    return False


@lru_cache(256)
def _imports(source: bytes) -> list[_Import]:
    """Everything that a source file imports; `from a import b` counts as the name "a.b"."""
    imports = []
    with suppress(SyntaxError, ValueError):  # executing the file reports the error
        for node in ast.walk(ast.parse(source)):
            if isinstance(node, ast.Import):
                for alias in node.names:
                    imports.append(_Import(level=0, parts=tuple(alias.name.split("."))))
            elif isinstance(node, ast.ImportFrom):
                package = node.module.split(".") if node.module else []
                for alias in node.names:
                    imports.append(_Import(level=node.level, parts=(*package, alias.name)))
    return imports
