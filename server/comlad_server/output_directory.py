"""Protect the results in an output directory: no run replaces them without --overwrite."""

import json
from itertools import count
from pathlib import Path
from typing import Any

from comlad.config import read_toml
from comlad.datasets import open_columns
from comlad.errors import ConfigError
from comlad.experiment import Prepared, with_earlier_scales, write_experiment
from comlad.runs import read_summary
from comlad_server.checkpoints import Checkpoint, find_checkpoint

__all__ = ["EXPORTED", "FINAL_FILES", "check_no_results", "default_directory", "finished_summary"]

# The directory that `from_pretrained` loads.
EXPORTED = "fine-tuned"
# The files that a run writes when it ends.
FINAL_FILES = ("summary.json", "model.npy", "model.json", "model.safetensors", "page.html")


def default_directory(name: str, *, resume: bool, overwrite: bool) -> Path:
    """Choose the directory of a run without --out.

    A new run gets the first of out/NAME, out/NAME-2, ... that contains no results. --resume
    continues the last of these runs, and --overwrite replaces out/NAME.
    """
    previous = directory = Path("out", name)
    numbers = count(2)
    while _contents(directory) and (resume or not overwrite):
        previous, directory = directory, Path("out", f"{name}-{next(numbers)}")
    return previous if resume else directory


def finished_summary(directory: Path, prepared: Prepared) -> dict[str, Any] | None:
    """Return the summary if the directory contains a finished run of exactly this experiment.

    Raises:
        ConfigError: The run's checkpoint shows that the data or a plug-in has changed.
    """
    if (summary := _summary_if_finished(directory)) is None:
        return None
    earlier = read_toml(directory / "experiment.toml")
    if open_columns(prepared.experiment.problem):
        prepared = with_earlier_scales(prepared, earlier["problem"])
    if earlier != json.loads(json.dumps(write_experiment(prepared.experiment))):
        return None
    try:
        find_checkpoint(directory, prepared)
    except ConfigError as error:
        if error.code != "unreadable":  # a finished run does not need its checkpoint
            raise
    return summary


def check_no_results(directory: Path, resumed: Checkpoint | None, *, resume: bool) -> None:
    """Raise ConfigError if running in this directory would destroy results.

    A resumed run may repeat the rounds after its checkpoint, unless they are part of a finished
    run. Without a checkpoint it may start again only if no model was saved, as after a crash.
    """
    if resumed is not None:
        summary, rounds = _summary_if_finished(directory), resumed.snapshot.round
        is_own = resumed.path is None or directory.resolve() in resumed.path.resolve().parents
        if summary is None or (is_own and rounds >= summary["rounds"]):
            return
        problem = f"contains a finished run, which resuming from {resumed.path} would replace;"
    elif not (contents := _contents(directory)) or (resume and contents == ["rounds.jsonl"]):
        return
    elif resume:
        problem = "contains results, but no checkpoint from which this experiment can resume;"
    elif "checkpoints" in contents and _summary_if_finished(directory) is None:
        problem = "contains an unfinished run; pass --resume to continue it,"
    else:
        problem = f"already contains results ({', '.join(contents)});"
    raise ConfigError(
        f"{directory} {problem} choose a different --out or pass --overwrite "
        "(in Python: overwrite=True) to start again",
        key="--out",
        code="exists",
    )


def _contents(directory: Path) -> list[str]:
    """List the files and subdirectories that a new run would replace."""
    rounds = directory / "rounds.jsonl"
    if rounds.is_file() and not rounds.stat().st_size:  # a run that stopped before its first round
        return []
    names = [name for name in (*FINAL_FILES, EXPORTED, rounds.name) if (directory / name).exists()]
    # Before the first checkpoint, checkpoints/ can contain the state of local devices.
    has_checkpoints = any(directory.glob("checkpoints/*.npz" if names else "checkpoints/*"))
    return [*names, "checkpoints"] if has_checkpoints else names


def _summary_if_finished(directory: Path) -> dict[str, Any] | None:
    try:
        summary = read_summary(directory)
    except ConfigError:  # cut short by a power failure, for instance
        return None
    return None if summary is None or "stopped" in summary else summary
