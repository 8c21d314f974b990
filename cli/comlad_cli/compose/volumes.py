"""The directories that the containers of a Compose cluster share."""

import re
import shutil
from collections.abc import Iterable, Mapping
from itertools import count
from pathlib import Path

from comlad.errors import ConfigError

Variables = Mapping[str, str]  # a container's environment


class OutsideRootError(ConfigError):
    """The experiment refers to a file above the directory that the containers mount."""


class Volumes:
    """The mount points in compose.yaml; tests pass a different `root`.

    Attributes:
        experiment: The host's directory EXPERIMENT_ROOT.
        copies: Readable copies of the files that are private on the host.
        plan: experiment.toml, resolved.toml, report.json, start scripts, and baseline experiments.
        comparison: The results of the baselines.
        outcome: A file that appears when the run is over. It is empty, or has the reason for
            failure.
        server_lock: A file that is locked while the server's container runs.
    """

    def __init__(self, root: Path = Path("/")) -> None:
        self.root = root
        self.experiment = root / "experiment"
        self.copies = root / "copies"
        self.plan = root / "plan"
        self.keys = root / "keys"
        self.results = root / "results"
        self.comparison = root / "comparison"
        self.out = root / "out"

        self.outcome = self.results / "outcome"
        self.server_lock = self.plan / "server.lock"

    def with_host_paths(self, message: str, variables: Variables) -> str:
        """Rewrite the paths of the experiment's files to those that the user knows."""
        host = variables.get("EXPERIMENT_ROOT") or "."
        mounts = "|".join(map(re.escape, [f"{self.copies}/experiment", str(self.experiment)]))
        return re.sub(rf"(?<![\w./-])({mounts})(?![\w.-])", lambda _: host, message)


def remove_contents(directory: Path) -> None:
    for path in directory.glob("*"):
        if path.is_dir():
            shutil.rmtree(path)
        else:
            path.unlink()


def set_aside(paths: Iterable[Path], directory: Path) -> None:
    """Move files and directories into `directory`/earlier-N, with the lowest unused N."""
    candidates = (directory / f"earlier-{number}" for number in count(1))
    earlier = next(path for path in candidates if not path.exists())
    earlier.mkdir()
    for path in paths:
        path.rename(earlier / path.name)
