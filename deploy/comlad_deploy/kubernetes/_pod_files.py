"""Resize an experiment for a cluster, and collect the files that its pods need."""

import os
import re
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import tomli_w

from comlad.config import is_reference, read_toml, require, unreadable
from comlad.errors import ConfigError
from comlad.experiment import Experiment, read_experiment_file, write_experiment

# The mount point of the PersistentVolumeClaim comlad-data.
VOLUME = "/data"
# A Secret or ConfigMap holds 1 MiB, which is enough for the keys of 1000 devices.
_MAX_DEVICES, _MAX_BYTES = 1000, 10**6
_EXAMPLE = Path(__file__).with_name("example.toml")


def sized_experiment(
    file: Path | None, count: int | None, byzantine: int | None, assignments: Sequence[str] = ()
) -> Experiment:
    """Read an experiment (default: the example), optionally with different device counts.

    The quorum is scaled with `count`. The `assignments` from --set are applied last.
    """
    file, sizes = file or _EXAMPLE, []
    if count is not None:
        sizes.append(f"devices.count={count}")
        match read_toml(file).get("devices"):
            case {"count": int(before), "quorum": int(quorum), **rest} if "per_round" not in rest:
                sizes.append(f"devices.quorum={max(1, quorum * count // max(1, before))}")
    if byzantine is not None:
        sizes.append(f"devices.byzantine={byzantine}")
    experiment = read_experiment_file(file, [*sizes, *assignments])
    count, hint = experiment.devices.count, "a Kubernetes Secret cannot hold more keys"
    require(count <= _MAX_DEVICES, "--devices", count, f"must be at most {_MAX_DEVICES}", hint)
    return experiment


class PodFiles:
    """The files that an experiment refers to, with their paths rewritten for the pods.

    Attributes:
        copied: The contents of each file in the ConfigMap, including experiment.toml, by name.
        on_volume: The paths of the files on the data volume, relative to `VOLUME`.
        command: The command of the training script; empty if there is none.
        code: The names of the files that honest devices get: Python files and the script's files.
    """

    def __init__(self, experiment: Experiment, extra: Sequence[Path]) -> None:
        self.copied: dict[str, bytes] = {}
        self.on_volume: set[str] = set()
        devices = replace(experiment.devices, command=None, directory=None)
        tables = write_experiment(replace(experiment, network=None, devices=devices))
        self.copied["experiment.toml"] = tomli_w.dumps(self._relocated(tables)).encode()
        self.command = list(experiment.devices.command or ())
        added = [self._copy(path) for path in extra]
        for position, word in enumerate(self.command):
            path = Path(experiment.devices.directory or "", word)
            if not os.path.isabs(word) and os.path.isfile(path):  # otherwise it is in the image
                self.command[position] = self._copy(path)
        of_script = {*added, *self.command} if self.command else set()
        self.code = {x for x in self.copied if x.endswith(".py") or f"./{x}" in of_script}

    def _relocated(self, value: Any) -> Any:
        """Rewrite the paths in nested tables; `read_experiment_file` has made them absolute."""
        match value:
            case dict():
                return {key: self._relocated(each) for key, each in value.items()}
            case list():  # strings in a list are column or class names, not paths
                return [self._relocated(each) if isinstance(each, dict) else each for each in value]
            case str() if value.startswith("/") and is_reference(value):
                path, _, name = value.rpartition(":")
                return f"{self._copy(Path(path))}:{name}"
            case str() if value.startswith(f"{VOLUME}/"):
                self.on_volume.add(str(Path(value).relative_to(VOLUME)))
            case str() if value.startswith("/"):
                return self._copy(Path(value))
        return value

    def _copy(self, path: Path) -> str:
        """Add a file to the ConfigMap, and return its path relative to experiment.toml."""
        if not re.fullmatch(r"[\w.-]+", path.name, re.ASCII):
            message = f"rename {path}: names in a ConfigMap allow only A-Z, a-z, 0-9, ., - and _"
            raise ConfigError(message)
        used = sum(len(data) for name, data in self.copied.items() if name != path.name)
        try:
            if path.is_dir() or used + path.stat().st_size > _MAX_BYTES:
                raise ConfigError(
                    f"{path} does not fit into a ConfigMap (1 MB in total); upload it to the data "
                    f"volume and refer to it as {VOLUME}/{path.name} (docs/guides/kubernetes.md)"
                )
            contents = path.read_bytes()
        except OSError as error:
            raise unreadable(path, error) from error
        if self.copied.setdefault(path.name, contents) != contents:
            message = f"rename {path}: the experiment already has a different file with that name"
            raise ConfigError(message, code="conflict")
        return f"./{path.name}"
