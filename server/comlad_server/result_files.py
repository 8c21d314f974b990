"""Write the result files of a run; see docs/results.md."""

import fcntl
import json
import logging
import os
import shutil
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from importlib.metadata import version
from io import FileIO
from pathlib import Path
from platform import python_version
from typing import Any

import numpy as np
import tomli_w
from numpy.typing import NDArray

from comlad.engine import describe_build
from comlad.errors import ConfigError
from comlad.experiment import Experiment, model_file, write_experiment
from comlad.problems import Arrays, Objective, Pretrained
from comlad.runs import RoundRecord
from comlad_server._checkpoint_files import replacing, save_model
from comlad_server._privacy import SENT_ROUNDS, SentRounds
from comlad_server.audit_files import chained, last_link, remove_audits
from comlad_server.checkpoints import Checkpoint, older_checkpoint_hint, remove_newer_checkpoints
from comlad_server.output_directory import EXPORTED, FINAL_FILES, check_no_results

__all__ = ["Results", "versions", "write_experiment_file"]

logger = logging.getLogger(__name__)


class Results:
    """Writes experiment.toml immediately, rounds.jsonl as rounds close, and the rest at the end.

    Args:
        resumed: The checkpoint to continue from; later rounds are removed from rounds.jsonl.
        resume: True with --resume. If the same experiment crashed before its first checkpoint,
            excluded devices then stay excluded, and spent privacy budget stays spent.
        overwrite: Replace existing results instead of raising an error.

    Raises:
        ConfigError: The directory contains results, is in use, or is not writable.
    """

    def __init__(
        self,
        directory: Path,
        experiment: Experiment,
        resumed: Checkpoint | None = None,
        resume: bool = False,
        *,
        overwrite: bool = False,
    ) -> None:
        _check_initial_model(directory, experiment)
        is_new = not (directory / "rounds.jsonl").exists()
        if is_new and not overwrite:  # before the file is created, to leave no trace
            check_no_results(directory, resumed, resume=resume)
        self.directory = directory
        self.rounds = 0 if resumed is None else resumed.snapshot.round  # lines in rounds.jsonl
        self.repeated_rounds = 0  # rounds after the checkpoint, which run again
        self.sent_rounds: SentRounds | None = None  # only with protected privacy
        try:
            directory.mkdir(parents=True, exist_ok=True)
            self._rounds = (directory / "rounds.jsonl").open("ab+", buffering=0)
        except OSError as error:
            raise _not_writable(directory, error) from error
        try:
            self._lock()
            if not overwrite:
                check_no_results(directory, resumed, resume=resume)
            is_same = _has_experiment(directory, experiment)
            if is_new and not is_same and (own := directory / "experiment.toml").exists():
                shutil.copy(own, own.with_suffix(".toml.orig"))  # written by the user
            if resumed is None:
                shutil.rmtree(directory / "checkpoints", ignore_errors=True)
                if not (resume and is_same):
                    remove_audits(directory)
                    (directory / SENT_ROUNDS).unlink(missing_ok=True)
                self._rounds.truncate(0)
                self._rounds.seek(0)
            else:
                self._rewind(resumed, experiment)
            if experiment.privacy is not None and experiment.privacy.is_protected:
                self.sent_rounds = SentRounds(directory, self.rounds + self.repeated_rounds)
            # The hash chain over all lines so far; None if audits are off.
            self._chain = None if experiment.audit is None else last_link(directory)
            for stale in FINAL_FILES:
                (directory / stale).unlink(missing_ok=True)
            shutil.rmtree(directory / EXPORTED, ignore_errors=True)
        except ConfigError:
            self.close()
            raise
        except OSError as error:
            self.close()
            raise _not_writable(directory, error) from error
        write_experiment_file(directory, experiment)

    def __enter__(self) -> "Results":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close rounds.jsonl, so that another run can use the directory."""
        if self.sent_rounds is not None:
            self.sent_rounds.close()
        self._rounds.close()

    def add_round(self, record: RoundRecord) -> None:
        """Append a line to rounds.jsonl, or raise OSError and leave the file unchanged."""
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
        """Flush rounds.jsonl to disk."""
        os.fsync(self._rounds.fileno())

    def finish(
        self,
        summary: Mapping[str, Any],
        model: NDArray[np.float64],
        objective: Objective | None = None,
        description: Mapping[str, Any] | None = None,
    ) -> None:
        """Write the model, and summary.json last: its presence marks the results as complete.

        Args:
            objective: Exports a neural network as fine-tuned/ or model.safetensors.
            description: The contents of model.json, if the model predicts labels.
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
        with _name_in_error(path := self.directory / EXPORTED):
            # A partial export might load with random weights, so it is renamed when complete.
            shutil.rmtree(draft := path.with_suffix(".draft"), ignore_errors=True)
            if objective.export(model, draft):
                for weights in draft.glob(
                    "*.safetensors"
                ):  # safetensors creates them with mode 600
                    shutil.copymode(self.directory / "rounds.jsonl", weights)
                draft.rename(path)
                return
        if arrays := objective.named_arrays(model):
            with _name_in_error(path := self.directory / "model.safetensors"):
                _write_safetensors(path, arrays)

    def _lock(self) -> None:
        """Lock the directory against other runs until the file is closed."""
        try:
            fcntl.flock(self._rounds, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            message = f"another run is writing to {self.directory}; choose a different --out"
            raise ConfigError(message, key="--out", code="unavailable") from error

    def _rewind(self, resumed: Checkpoint, experiment: Experiment) -> None:
        self._rounds.seek(0)
        kept = _count_lines(self._rounds, resumed.rounds_bytes)
        if kept != resumed.snapshot.round:
            hint = "" if resumed.path is None else older_checkpoint_hint(resumed.path, experiment)
            raise ConfigError(
                f"{self.directory / 'rounds.jsonl'} does not match {resumed.path}: it contains "
                f"{kept} of the checkpoint's {resumed.snapshot.round} rounds{hint}",
                code="mismatch",
            )
        remove_newer_checkpoints(self.directory, resumed.snapshot.round)
        self.repeated_rounds = _count_lines(self._rounds, None)
        self._rounds.truncate(resumed.rounds_bytes)
        self._rounds.seek(0, os.SEEK_END)


def write_experiment_file(directory: Path, experiment: Experiment) -> Path:
    """Write experiment.toml and return its path."""
    path = directory / "experiment.toml"
    try:
        directory.mkdir(parents=True, exist_ok=True)
        _replace_file(path, tomli_w.dumps(write_experiment(experiment)))
    except OSError as error:
        raise _not_writable(directory, error) from error
    return path


def versions() -> dict[str, str]:
    """Versions that can affect numerical results; the summary adds the numpy version."""
    return {
        "comlad": version("comlad"),
        "python": python_version(),
        "grpcio": version("grpcio"),
        "protobuf": version("protobuf"),
        "build": describe_build(),
    }


def _check_initial_model(directory: Path, experiment: Experiment) -> None:
    """Raise ConfigError if the run would delete the model that it starts from."""
    start, problem = experiment.start_from, experiment.problem
    if start and model_file(start).resolve() == (directory / "model.npy").resolve():
        source = "start_from"
    elif (
        isinstance(problem, Pretrained) and (directory / EXPORTED).resolve() in problem.directories
    ):
        source = "[problem] model"
    else:
        return
    message = f"{directory} contains the model that {source} refers to; choose a different --out"
    raise ConfigError(message, key="--out", code="conflict")


def _has_experiment(directory: Path, experiment: Experiment) -> bool:
    file = directory / "experiment.toml"
    return (
        file.exists() and file.read_bytes() == tomli_w.dumps(write_experiment(experiment)).encode()
    )


def _write_safetensors(path: Path, arrays: Arrays) -> None:
    try:
        from safetensors.numpy import save
    except ModuleNotFoundError:  # part of comlad[torch], but not of PyTorch itself
        logger.warning("skipped %s; run pip install safetensors to get this file", path)
    else:
        path.write_bytes(save(dict(arrays)))


@contextmanager
def _name_in_error(path: Path) -> Iterator[None]:
    """Add the file name to any OSError that the block raises."""
    try:
        yield
    except OSError as error:
        raise OSError(f"cannot write {path} ({error})") from error


def _not_writable(directory: Path, error: OSError) -> ConfigError:
    return ConfigError(f"cannot write to {directory} ({error})", key="--out", code="unwritable")


def _count_lines(file: FileIO, size: int | None) -> int:
    """Count the newlines in the next `size` bytes, or in the rest of the file if it is None."""
    count, left = 0, size
    while chunk := file.read(2**20 if left is None else min(left, 2**20)):
        count += chunk.count(b"\n")
        left = None if left is None else left - len(chunk)
    return count


def _replace_file(path: Path, text: str) -> None:
    with replacing(path) as file:
        file.write(text.encode())
