"""Find the files that `devices.files` lists.

Hosts are untrusted, so these rules hold:

- A link is followed only if its target is listed too, or lies in a listed folder.
- A folder's hidden entries, such as .env and .git, are left out unless they are listed themselves.
- Private keys are refused, and so are experiment files and results, which have a seed.
"""

import os
from collections.abc import Iterator, Sequence
from pathlib import Path

from comlad.config.checks import error_context, unreadable_file_error
from comlad.errors import ConfigError
from comlad_deploy.device_files import refuse_private_key, refuse_seed

_KEY = "devices.files"


def listed_paths(entries: Sequence[str]) -> list[Path]:
    """Return all files and folders that a host gets for these entries.

    Args:
        entries: The absolute paths in `devices.files`.

    Returns:
        The paths at which a script finds them, so a link keeps its own name.

    Raises:
        ConfigError: An entry is missing or unreadable, or it breaks one of the rules.
    """
    listed = [Path(entry) for entry in entries]
    paths: set[Path] = set()
    for entry in listed:
        try:
            entry.lstat()  # `_walk` would skip a missing entry
            paths.update(_walk(entry, listed, parents=()))
        except OSError as error:
            with error_context(_KEY):
                raise unreadable_file_error(Path(error.filename or entry), error) from error
    return sorted(paths)


def _walk(path: Path, listed: Sequence[Path], parents: tuple[Path, ...]) -> Iterator[Path]:
    """Yield a path and its contents. `parents` has the real paths of the folders above it."""
    name = str(path).encode(errors="replace").decode()
    if name != str(path):  # a bundle cannot store it
        raise ConfigError(f"the name of {name} is not valid UTF-8; rename the file", key=_KEY)

    target = Path(os.path.realpath(path))
    if target != path:
        _check_link(path, target, listed, parents)

    if path.is_file():
        refuse_private_key(target)
        refuse_seed(target)
        yield path
    elif path.is_dir():
        yield path
        for child in sorted(path.iterdir()):
            if not _is_left_out(child.name):
                yield from _walk(child, listed, parents=(*parents, target))


def _check_link(path: Path, target: Path, listed: Sequence[Path], parents: Sequence[Path]) -> None:
    is_listed = any(_is_covered_by(entry, target) for entry in listed)
    if not target.exists() or not is_listed or target in parents:
        message = (
            f"{path} is a link to {target}, but a link's target must exist, must not contain the "
            f"link, and must be in {_KEY}; list a target that the hosts may read, or remove the "
            "link"
        )
        raise ConfigError(message, key=_KEY)


def _is_covered_by(entry: Path, path: Path) -> bool:
    """Return True if a host gets this path as a part of an entry."""
    if not path.is_relative_to(entry):
        return False
    return not any(map(_is_left_out, path.relative_to(entry).parts))


def _is_left_out(name: str) -> bool:
    return name.startswith(".") or name == "__pycache__"
