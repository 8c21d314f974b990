"""Find the local code that a command runs."""

import os
from collections.abc import Sequence
from pathlib import Path

from comlad.paths import is_absolute, is_path
from comlad.plugins.files import import_root, source_digests

CODE_SUFFIXES = (".py", ".sh")


def code_of(command: Sequence[str], directory: Path) -> set[Path]:
    """The local code that a command runs, with the local modules that it imports."""
    paths = {*named_code(command, directory), *_named_modules(command, directory)}
    for path in list(paths):
        if path.suffix == ".py":
            paths.update(import_root(path) / name for name in source_digests(path))
    return paths


def named_code(command: Sequence[str], directory: Path) -> list[Path]:
    """The scripts among the words of a command, and its program if that has a relative path."""
    program, *arguments = command
    words = [word for word in arguments if word.endswith(CODE_SUFFIXES)]
    is_relative = is_path(program) and not is_absolute(program)
    if is_relative or program.endswith(CODE_SUFFIXES):
        words.append(program)
    # Python also resolves a script's link to find its imports.
    return [(directory / word).resolve() for word in words if os.path.isfile(directory / word)]


def _named_modules(command: Sequence[str], directory: Path) -> list[Path]:
    """The local file that a command such as `python -m package.train` runs."""
    if "-m" not in command[:-1]:
        return []
    path = command[command.index("-m") + 1].replace(".", "/")
    candidates = (directory / f"{path}.py", directory / path / "__main__.py")
    return [candidate.resolve() for candidate in candidates if os.path.isfile(candidate)]
