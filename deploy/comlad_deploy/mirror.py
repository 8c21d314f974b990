"""Give a script in a container a writable mirror of its read-only project.

An unprivileged container cannot mount an overlay file system. The mirror therefore has the
project's folders, copies of its code and its earlier output, and links to its datasets. A script
can create files in any of these folders, and can change any copy.

Only sizes tell a dataset from output. The files of one top-level folder that share a suffix and a
size class form a group, and the smallest groups are copied until a budget is used up.

Usage: python -m comlad_deploy.mirror PROJECT DIRECTORY, which prints the working directory.
"""

import os
import sys
from collections import defaultdict, deque
from collections.abc import Hashable, Iterable
from contextlib import suppress
from pathlib import Path

from comlad_deploy.copies import Copies

# This variable has the size of the initial file, from which the size of a checkpoint follows.
MODEL_BYTES = "COMLAD_MODEL_BYTES"

_BASE_BUDGET_BYTES = 16 * 2**20
_BUDGET_IN_MODELS = 6  # the last and the best checkpoint, each with Adam's two moments
_BITS_PER_SIZE_CLASS = 5  # sizes in a class differ by less than a factor of 32
# A top-level folder gets at most this many entries. Any further subfolder is a single link.
_MAX_ENTRIES = 10_000
_OMITTED_NAMES = (".git", ".venv")


def mirror_project(project: Path, directory: Path, model_bytes: int = 0) -> Path:
    """Create or update a mirror, and keep the files that a script has changed in it.

    Args:
        project: The absolute path of the script's own directory.
        directory: The directory that contains the mirror.
        model_bytes: The size of the model.

    Returns:
        The counterpart of `project`, in which the script starts.
    """
    folders = [project]
    files = []
    for entry in _entries(project):
        own_folders, own_files = _expand(entry)
        folders += own_folders
        files += own_files

    budget = _BASE_BUDGET_BYTES + _BUDGET_IN_MODELS * model_bytes
    copied = _files_to_copy(project, files, budget)
    linked = {*files, *_neighbors(project)} - copied

    def name_of(path: Path) -> str:
        return path.relative_to(path.anchor).as_posix()

    links = {name_of(path): path for path in linked}
    for path in filter(os.path.isdir, linked):
        target = path.resolve()
        if target != path and target.is_relative_to(project):  # the project's own link to a folder
            links[name_of(path)] = directory.absolute() / name_of(target)

    Copies(directory).create(
        folders=[name_of(folder) for folder in folders],
        files={name_of(path): path for path in copied},
        links=links,
    )
    return directory / name_of(project)


def _expand(top: Path) -> tuple[list[Path], list[Path]]:
    """Divide a tree into the folders to create, and the entries to copy or link."""
    folders = []
    leaves = []
    entry_count = 0
    pending = deque([top])
    while pending:
        path = pending.popleft()
        is_folder = os.path.isdir(path) and not path.is_symlink() and os.access(path, os.R_OK)
        if is_folder and entry_count < _MAX_ENTRIES:
            entries = sorted(path.iterdir())
            if entry_count + len(entries) <= _MAX_ENTRIES:
                entry_count += len(entries)
                folders.append(path)
                pending += entries
                continue
        leaves.append(path)
    return folders, leaves


def _files_to_copy(project: Path, paths: Iterable[Path], budget: int) -> set[Path]:
    groups: defaultdict[Hashable, dict[Path, int]] = defaultdict(dict)
    for path in paths:
        if not (os.path.isfile(path) and os.access(path, os.R_OK)):
            continue
        size = path.stat().st_size
        if size <= budget:
            top_folder = path.parent.relative_to(project).parts[:1]
            size_class = size.bit_length() // _BITS_PER_SIZE_CLASS
            groups[top_folder, path.suffix, size_class][path] = size

    def priority(sizes: dict[Path, int]) -> tuple[bool, int]:
        # Hidden folders come last, because most of them are the caches of tools.
        folders = next(iter(sizes)).parent.relative_to(project).parts
        is_hidden = bool(folders) and folders[0].startswith(".")
        return is_hidden, sum(sizes.values())

    copied: set[Path] = set()
    for sizes in sorted(groups.values(), key=priority):
        total = sum(sizes.values())
        if total <= budget:
            budget -= total
            copied.update(sizes)
    return copied


def _neighbors(project: Path) -> list[Path]:
    """The entries next to the project and its parents, for paths such as ../data."""
    inside = {project, *project.parents}
    entries = [entry for parent in project.parents[:-1] for entry in _entries(parent)]
    return [entry for entry in entries if entry not in inside]


def _entries(directory: Path) -> list[Path]:
    with suppress(PermissionError):
        entries = sorted(directory.iterdir())
        return [path for path in entries if path.name not in _OMITTED_NAMES]
    return []


def main(project: str, directory: str) -> None:
    model_bytes = int(os.environ.get(MODEL_BYTES, "0"))
    print(mirror_project(Path(project).absolute(), Path(directory), model_bytes))


if __name__ == "__main__":
    main(*sys.argv[1:])
