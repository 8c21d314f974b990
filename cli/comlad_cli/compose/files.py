"""Make the files that a Compose cluster needs readable for every container's user.

In a clone with umask 027 or 077, these users cannot read the files on the host, and get a copy.
Byzantine devices can read the copy too. So it contains a private file only if the experiment needs
it: its TOML files, the files that they name, and Python source code.

No container may be able to read a private key, either in the copy or in the mounted directory.
"""

import os
import shutil
import stat
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from comlad.errors import join_names
from comlad.plugins.files import is_reference
from comlad_cli.compose.volumes import OutsideRootError, Volumes, remove_contents
from comlad_deploy.device_files import refuse_private_key

# Installed packages include the keys of their own tests.
_PACKAGE_DIRECTORIES = {"site-packages", "node_modules"}


def share_experiment(
    volumes: Volumes, file: Path, tables: Mapping[str, Any]
) -> tuple[Path, list[str]]:
    """Copy the experiment's files, but only if a needed file is private.

    Args:
        file: The experiment file, relative to `volumes.experiment`.
        tables: Its contents, with the user's changes.

    Returns:
        The directory from which the containers read the files, and lines for the user.

    Raises:
        OutsideRootError: The experiment names a file above `volumes.experiment`.
        ConfigError: The devices could read a private key.
    """
    source = volumes.experiment
    target = volumes.copies / "experiment"
    remove_contents(target)

    named = {file, *_named_paths(source, file, tables)}
    files = set(_files_in(source, file.parent))
    for path in named:
        files.update(_files_in(source, path))
        if path.suffix == ".py":  # it may import its neighbors
            neighbors = (source / path.parent).glob("*.py")
            files.update(neighbor.relative_to(source) for neighbor in neighbors)

    public = {path for path in files if _is_public(source, path)}
    needed = {path for path in files if path.suffix == ".py" or named & {path, *path.parents}}
    for path in sorted({*needed, *_public_files(source)}):
        refuse_private_key(source / path)
    if needed <= public:
        return source, []

    for path in needed | public:
        _copy_file(source / path, target / path)
    names = join_names(sorted(map(str, needed - public)))
    return target, [f"sharing private files with all containers: {names}"]


def share_metrics_settings(volumes: Volumes) -> None:
    """Copy the settings of Prometheus and Grafana from the image into their volumes."""
    metrics = volumes.root / "usr/share/comlad/metrics"
    _copy_file(metrics / "prometheus.yml", volumes.copies / "prometheus/prometheus.yml")
    for file in _files_in(metrics, Path("grafana")):
        _copy_file(metrics / file, volumes.copies / file)


def _named_paths(root: Path, file: Path, tables: Mapping[str, Any]) -> Iterator[Path]:
    """Yield each string of the experiment as a path relative to `root`."""
    texts = list(_strings_in({name: tables[name] for name in tables if name != "name"}))

    for text in texts:
        name = text.rpartition(":")[0] if is_reference(text) else text
        if os.path.isabs(name):
            continue
        path = Path(os.path.normpath(file.parent / name))
        if path.parts[:1] == ("..",):
            problem = f"the containers cannot read {text}, which is outside EXPERIMENT_ROOT"
            fix = "use make cluster-demo EXPERIMENT=FILE, which mounts the necessary directory"
            raise OutsideRootError(f"{problem}; {fix}", code="unreadable")

        if "{device}" in name or "{seed}" in name:
            pattern = str(path).replace("{device}", "[0-9]*").replace("{seed}", "[0-9]*")
            yield from (match.relative_to(root) for match in root.glob(pattern))
        elif not file.is_relative_to(path):  # "" and "." would select every file
            yield path


def _strings_in(value: object) -> Iterator[str]:
    if isinstance(value, str):
        yield value
    elif isinstance(value, dict):
        yield from _strings_in(list(value.values()))
    elif isinstance(value, list):
        for item in value:
            yield from _strings_in(item)


def _files_in(root: Path, path: Path) -> Iterator[Path]:
    """Yield a file, or the files of a directory except for hidden files and results.

    All paths are relative to `root`.
    """
    if os.path.isfile(root / path):
        yield path
    for parent, subdirectories, names in os.walk(root / path):
        subdirectories[:] = [name for name in subdirectories if name[0] != "." and name != "out"]
        for name in names:
            file = Path(parent, name)
            if name[0] != "." and file.is_file():
                yield file.relative_to(root)


def _public_files(root: Path) -> Iterator[Path]:
    """Yield the nonempty files that every user can read, even hidden ones, relative to `root`."""
    for parent, subdirectories, names in os.walk(root):
        subdirectories[:] = set(subdirectories) - _PACKAGE_DIRECTORIES
        for name in names:
            file = Path(parent, name).relative_to(root)
            has_contents = os.path.isfile(root / file) and os.path.getsize(root / file) > 0
            if has_contents and _is_public(root, file):
                yield file


def _is_public(root: Path, file: Path) -> bool:
    """Return True if every user can read a file, given by its path inside `root`."""
    can_reach = all((root / parent).stat().st_mode & stat.S_IXOTH for parent in file.parents)
    mode = (root / file).stat().st_mode
    is_private_program = mode & stat.S_IXUSR and not mode & stat.S_IXOTH
    return can_reach and bool(mode & stat.S_IROTH) and not is_private_program


def _copy_file(source: Path, target: Path) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    shutil.copyfile(source, target)
    is_program = source.stat().st_mode & stat.S_IXUSR
    target.chmod(0o755 if is_program else 0o644)
