"""The directories that the containers of a Compose cluster share."""

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from itertools import count
from pathlib import Path

from comlad.errors import ConfigError

Variables = Mapping[str, str]  # a container's environment


class OutsideRootError(ConfigError):
    """The experiment refers to a file above the directory that the containers mount."""


@dataclass(frozen=True, slots=True)
class Volumes:
    """The mount points in compose.yaml; tests pass a different `root`."""

    root: Path = Path("/")

    @property
    def experiment(self) -> Path:
        """The host's directory EXPERIMENT_ROOT."""
        return self.root / "experiment"

    @property
    def copies(self) -> Path:
        """Readable copies of the files that are private on the host."""
        return self.root / "copies"

    @property
    def plan(self) -> Path:
        """experiment.toml, resolved.toml, report.json, start scripts, and baseline experiments."""
        return self.root / "plan"

    @property
    def keys(self) -> Path:
        return self.root / "keys"

    @property
    def data(self) -> Path:
        return self.root / "data"

    @property
    def results(self) -> Path:
        return self.root / "results"

    @property
    def comparison(self) -> Path:
        """The results of the baselines."""
        return self.root / "comparison"

    @property
    def outcome(self) -> Path:
        """A file that appears when the run is over. It is empty, or has the reason for failure."""
        return self.results / "outcome"

    @property
    def server_lock(self) -> Path:
        """A file that is locked while the server's container runs."""
        return self.plan / "server.lock"

    @property
    def out(self) -> Path:
        return self.root / "out"

    def with_host_paths(self, message: str, variables: Variables) -> str:
        """Rewrite the paths of the experiment's files to those that the user knows."""
        host = variables.get("EXPERIMENT_ROOT") or "."
        mounts = "|".join(map(re.escape, [f"{self.copies}/experiment", str(self.experiment)]))
        return re.sub(rf"(?<![\w./-])({mounts})(?![\w.-])", lambda _: host, message)


def set_aside(paths: Iterable[Path], directory: Path) -> None:
    """Move files and directories into `directory`/earlier-N, with the lowest unused N."""
    candidates = (directory / f"earlier-{number}" for number in count(1))
    earlier = next(path for path in candidates if not path.exists())
    earlier.mkdir()
    for path in paths:
        path.rename(earlier / path.name)
