"""Find the local files that a Python file imports, without executing any of them."""

import ast
from collections.abc import Iterator
from contextlib import suppress
from functools import lru_cache
from hashlib import sha256
from os.path import isfile
from pathlib import Path

from comlad.config._checks import read_file

_INIT = "__init__.py"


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
    root, digests, waiting = import_root(path), dict[str, bytes](), [path]
    is_installed = root.name in ("site-packages", "dist-packages")
    scope = root / path.relative_to(root).parts[0] if is_installed else root
    while waiting:
        file = waiting.pop()
        if (
            file.is_relative_to(scope)
            and (name := file.relative_to(root).as_posix()) not in digests
        ):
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
