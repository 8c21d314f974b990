"""The files that a run leaves in its directory: see docs/results.md."""

import fcntl
import json
import logging
import os
import shutil
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from importlib.metadata import version
from io import FileIO
from pathlib import Path
from platform import python_version
from types import TracebackType
from typing import Any

import numpy as np
import tomli_w
from numpy.typing import NDArray

from comlad.engine import describe_build
from comlad.errors import ConfigError
from comlad.experiment import Experiment, model_file, write_experiment
from comlad.problems import Arrays, Objective, Pretrained
from comlad.runs import RoundRecord, read_summary
from comlad_server._checkpoint_files import save_model
from comlad_server._sent_rounds import SENT_ROUNDS, SentRounds
from comlad_server.audit_files import AUDITS, chained, last_link, remove_audits
from comlad_server.checkpoints import Checkpoint, older_checkpoint_hint, remove_newer_checkpoints

__all__ = ["Results", "versions", "write_experiment_file"]

logger = logging.getLogger(__name__)

# The directory that `from_pretrained` loads.
_EXPORTED = "fine-tuned"


class Results:
    """Writes experiment.toml at once, rounds.jsonl as rounds close, and the rest at the end.

    A new run replaces the files of an earlier one; if that could be resumed, it is first moved to
    the directory `earlier`. A resumed run keeps the rounds up to its checkpoint.

    Args:
        directory: Created if it does not exist.
        experiment: The experiment with all defaults.
        resumed: The checkpoint from which the run continues.
        keeps_findings: Whether a run of the same experiment that ended before its first checkpoint
            is continued, so that devices that it has caught stay out, and its sent rounds count.

    Raises:
        ConfigError: The directory cannot be written to, another run writes there, or rounds before
            the checkpoint are missing.
    """

    def __init__(
        self,
        directory: Path,
        experiment: Experiment,
        resumed: Checkpoint | None = None,
        keeps_findings: bool = False,
    ) -> None:
        start = experiment.start_from
        if start and model_file(start).resolve() == (directory / "model.npy").resolve():
            raise ConfigError(f"--out {directory}: has the model of start_from; must be another")
        problem, exported = experiment.problem, directory / _EXPORTED
        if isinstance(problem, Pretrained) and exported.resolve() in problem.directories:
            raise ConfigError(f"--out {directory}: has the model of [problem]; must be another")
        self.directory = directory
        self.rounds = 0 if resumed is None else resumed.snapshot.round  # lines in rounds.jsonl
        self.repeated_rounds = 0  # closed after the checkpoint, to be run again
        self.sent_rounds: SentRounds | None = None  # of a protected run
        try:
            directory.mkdir(parents=True, exist_ok=True)
            self._rounds = (directory / "rounds.jsonl").open("ab+", buffering=0)
            self._lock()
            if resumed is None:
                _set_aside_unfinished_run(directory)
                if not (keeps_findings and _has_experiment(directory, experiment)):
                    remove_audits(directory)
                    (directory / SENT_ROUNDS).unlink(missing_ok=True)
                self._rounds.truncate(0)
                self._rounds.seek(0)
            else:
                self._rewind(resumed, experiment)
            if experiment.privacy is not None and experiment.privacy.is_protected:
                self.sent_rounds = SentRounds(directory, self.rounds + self.repeated_rounds)
            # The digest of all lines so far; None: lines have none.
            self._chain = None if experiment.audit is None else last_link(directory)
            for stale in (
                "summary.json",
                "model.npy",
                "model.json",
                "model.safetensors",
                "page.html",
            ):
                (directory / stale).unlink(missing_ok=True)
            shutil.rmtree(exported, ignore_errors=True)
        except OSError as error:
            raise _not_writable(directory, error) from error
        write_experiment_file(directory, experiment)

    def __enter__(self) -> "Results":
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()

    def close(self) -> None:
        """Close rounds.jsonl, so that another run can use the directory."""
        if self.sent_rounds is not None:
            self.sent_rounds.close()
        self._rounds.close()

    def add_round(self, record: RoundRecord) -> None:
        """Append a line to rounds.jsonl; it is in the file when this returns.

        Raises:
            OSError: It could not be written; no part of the line is left.
        """
        line, before = json.dumps(record.to_json()).encode() + b"\n", self._rounds.tell()
        if (chain := self._chain) is not None:
            line, chain = chained(line, chain)
        try:
            while line:
                line = line[self._rounds.write(line) :]
        except OSError:
            with _name_in_error(self.directory / "rounds.jsonl"):
                self._rounds.truncate(before)
                raise
        self.rounds, self._chain = self.rounds + 1, chain

    def rounds_bytes(self) -> int:
        """The size of rounds.jsonl."""
        return self._rounds.tell()

    def sync(self) -> None:
        """Wait until rounds.jsonl is on the disk."""
        os.fsync(self._rounds.fileno())

    def finish(
        self,
        summary: Mapping[str, Any],
        model: NDArray[np.float64],
        objective: Objective | None = None,
        description: Mapping[str, Any] | None = None,
    ) -> None:
        """Write the model, then summary.json: where the summary is, everything is.

        Args:
            summary: The contents of summary.json.
            model: x_T.
            objective: That of a neural network gives fine-tuned/, or else model.safetensors.
            description: The contents of model.json, if the model predicts labels.

        Raises:
            OSError: A file could not be written.
        """
        with _name_in_error(path := self.directory / "model.npy"):
            save_model(path, model, self.rounds, is_final="stopped" not in summary)
        if objective is not None:
            self._write_network(objective, model)
        if description:
            with _name_in_error(path := self.directory / "model.json"):
                _replace_file(path, json.dumps(description, indent=1) + "\n")
        with _name_in_error(path := self.directory / "summary.json"):
            _replace_file(path, json.dumps(summary, indent=2) + "\n")

    def _write_network(self, objective: Objective, model: NDArray[np.float64]) -> None:
        with _name_in_error(path := self.directory / _EXPORTED):
            # A stop must not leave a part of the files, which might load with random weights.
            shutil.rmtree(draft := path.with_suffix(".draft"), ignore_errors=True)
            if objective.export(model, draft):
                for weights in draft.glob("*.safetensors"):  # written for their owner alone
                    shutil.copymode(self.directory / "rounds.jsonl", weights)
                draft.rename(path)
                return
        if arrays := objective.named_arrays(model):
            with _name_in_error(path := self.directory / "model.safetensors"):
                _write_safetensors(path, arrays)

    def _lock(self) -> None:
        """Keep other runs out until the file is closed."""
        try:
            fcntl.flock(self._rounds, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            self._rounds.close()
            raise ConfigError(f"--out {self.directory}: another run writes there") from error

    def _rewind(self, resumed: Checkpoint, experiment: Experiment) -> None:
        """Remove the rounds after a checkpoint."""
        self._rounds.seek(0)
        kept = _count_lines(self._rounds, resumed.rounds_bytes)
        if kept != resumed.snapshot.round:
            self._rounds.close()
            hint = "" if resumed.path is None else older_checkpoint_hint(resumed.path, experiment)
            raise ConfigError(
                f"{self.directory / 'rounds.jsonl'} has {kept} rounds in the first "
                f"{resumed.rounds_bytes} bytes: must have {resumed.snapshot.round}, "
                f"as when {resumed.path} was written{hint}"
            )
        remove_newer_checkpoints(self.directory, resumed.snapshot.round)
        self.repeated_rounds = _count_lines(self._rounds, None)
        self._rounds.truncate(resumed.rounds_bytes)
        self._rounds.seek(0, os.SEEK_END)


def write_experiment_file(directory: Path, experiment: Experiment) -> Path:
    """Write experiment.toml; returns its path.

    Raises:
        ConfigError: The directory cannot be written to.
    """
    path = directory / "experiment.toml"
    try:
        directory.mkdir(parents=True, exist_ok=True)
        _replace_file(path, tomli_w.dumps(write_experiment(experiment)))
    except OSError as error:
        raise _not_writable(directory, error) from error
    return path


def versions() -> dict[str, str]:
    """Versions of the programs that can change a run's numbers; numpy's is in the summary."""
    return {
        "comlad": version("comlad"),
        "python": python_version(),
        "grpcio": version("grpcio"),
        "protobuf": version("protobuf"),
        "build": describe_build(),
    }


def _set_aside_unfinished_run(directory: Path) -> None:
    """Remove the checkpoints of an earlier run; of one that can be resumed, move them."""
    checkpoints, earlier = directory / "checkpoints", directory / "earlier"
    if _can_be_resumed(directory):
        shutil.rmtree(earlier, ignore_errors=True)
        earlier.mkdir()
        for name in ("rounds.jsonl", "experiment.toml", SENT_ROUNDS):
            with suppress(FileNotFoundError):
                shutil.copy(directory / name, earlier)
        checkpoints.rename(earlier / checkpoints.name)
        with suppress(FileNotFoundError):
            shutil.copytree(directory / AUDITS, earlier / AUDITS)
        logger.warning("moved an unfinished run; --resume --out %s continues it", earlier)
    shutil.rmtree(checkpoints, ignore_errors=True)


def _has_experiment(directory: Path, experiment: Experiment) -> bool:
    file = directory / "experiment.toml"
    return (
        file.exists() and file.read_bytes() == tomli_w.dumps(write_experiment(experiment)).encode()
    )


def _can_be_resumed(directory: Path) -> bool:
    if not any((directory / "checkpoints").glob("*.npz")):
        return False
    try:
        summary = read_summary(directory)
    except ConfigError:
        return True
    return summary is None or "stopped" in summary  # None: the run was killed


def _write_safetensors(path: Path, arrays: Arrays) -> None:
    try:
        from safetensors.numpy import save
    except ModuleNotFoundError:  # comes with comlad[torch], but not with PyTorch
        logger.warning("%s is not written: pip install safetensors", path)
    else:
        path.write_bytes(save(dict(arrays)))


@contextmanager
def _name_in_error(path: Path) -> Iterator[None]:
    """Name the file in an OSError of the block."""
    try:
        yield
    except OSError as error:
        raise OSError(f"{path}: cannot be written ({error})") from error


def _not_writable(directory: Path, error: OSError) -> ConfigError:
    return ConfigError(f"--out {directory}: cannot write there ({error})")


def _count_lines(file: FileIO, size: int | None) -> int:
    """The number of line ends in the next `size` bytes; None: up to the end."""
    count, left = 0, size
    while chunk := file.read(2**20 if left is None else min(left, 2**20)):
        count += chunk.count(b"\n")
        left = None if left is None else left - len(chunk)
    return count


def _replace_file(path: Path, text: str) -> None:
    """Write a file so that readers see the old or the new one, never a part."""
    draft = path.with_name(f"{path.name}.draft")
    draft.write_text(text, "utf-8")
    draft.replace(path)
