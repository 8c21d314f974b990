"""Write the result files of a run; see docs/reference/result-files.md."""

import json
import logging
import os
import shutil
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from importlib.metadata import version
from itertools import count, islice
from pathlib import Path
from platform import python_version
from typing import Any

import numpy as np
import tomli_w

from comlad.errors import ConfigError
from comlad.experiment import Experiment, Prepared, write_experiment
from comlad.files import replacing, writing
from comlad.model_files import EXPORTED, write_model_directory, write_network
from comlad.prediction import describe_model
from comlad.process.portability import lock
from comlad.rounds import describe_build
from comlad.runs import RoundRecord
from comlad.session import Session
from comlad_server.audit_files import encode_record, last_link, remove_audits
from comlad_server.checkpoint_files import remove_device_states, save_model
from comlad_server.checkpoints import (
    Checkpoint,
    ServerTotals,
    older_checkpoint_hint,
    remove_newer_checkpoints,
)
from comlad_server.output_directory import (
    BEST,
    FINAL_FILES,
    SENT_ROUNDS,
    check_initial_model,
    check_no_results,
    summary_in,
)

logger = logging.getLogger(__name__)
_EXPORT_LIST = ".comlad-files"  # lists the exported files, so that a later run deletes only those


class Results(AbstractContextManager["Results"]):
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
        check_initial_model(directory, experiment)
        is_new = not (directory / "rounds.jsonl").exists()
        if is_new and not overwrite:  # before the file is created, to leave no trace
            check_no_results(directory, resumed, resume=resume)
        self.directory = directory
        self.resumed = resumed
        self.rounds = 0 if resumed is None else resumed.snapshot.round  # lines in rounds.jsonl
        self.repeated_rounds = 0  # rounds after the checkpoint, which run again
        self.totals = ServerTotals(experiment.devices.count)
        with writing(directory), ExitStack() as on_error:
            directory.mkdir(parents=True, exist_ok=True)
            path = directory / "rounds.jsonl"
            self._rounds = on_error.enter_context(path.open("ab+", buffering=0))
            try:
                on_error.enter_context(lock(path))
            except BlockingIOError as error:
                message = f"another run is writing to {directory}; choose a different --out"
                raise ConfigError(message, key="--out", code="unavailable") from error
            if not overwrite:
                check_no_results(directory, resumed, resume=resume)
            file = directory / "experiment.toml"
            is_same = file.exists() and file.read_bytes() == _encode_experiment(experiment)
            if is_new and file.exists() and not is_same:  # the user wrote it
                shutil.copy(file, file.with_suffix(".toml.orig"))
            if resumed is None:
                remove_newer_checkpoints(directory, -1)
                remove_device_states(directory)
                if not (resume and is_same):
                    remove_audits(directory)
                    (directory / SENT_ROUNDS).unlink(missing_ok=True)
            else:
                self._check_rounds(resumed, experiment)
                remove_newer_checkpoints(directory, self.rounds)
            kept = 0 if resumed is None else resumed.rounds_bytes
            if resumed is not None or (resume and is_same and not overwrite):
                self._restore_totals(kept)
            self._rounds.truncate(kept)
            self._rounds.seek(0, os.SEEK_END)
            self._chain = last_link(directory)
            for stale in FINAL_FILES:
                (directory / stale).unlink(missing_ok=True)
            _remove_export(directory / EXPORTED)
            _remove_export(directory / BEST)
            write_experiment_file(directory, experiment)
            self._open_files = on_error.pop_all()

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close rounds.jsonl, so that another run can use the directory."""
        self._open_files.close()

    def add_round(self, record: RoundRecord) -> None:
        """Append a line to rounds.jsonl, or raise OSError and leave the file unchanged."""
        line, chain = encode_record(record, self._chain)
        before = self._rounds.tell()
        try:
            while line:
                line = line[self._rounds.write(line) :]
        except OSError:
            with _name_in_error(self.directory / "rounds.jsonl"):
                self._rounds.truncate(before)
                raise
        self.rounds = self.rounds + 1
        self._chain = chain

    def rounds_bytes(self) -> int:
        return self._rounds.tell()

    def sync(self) -> None:
        os.fsync(self._rounds.fileno())

    def finish_run(self, prepared: Prepared, session: Session, summary: Mapping[str, Any]) -> None:
        """Write the models, and summary.json last: its presence marks the results as complete."""
        problem = prepared.experiment.problem
        objective = prepared.objective
        if (best := session.best) is not None:
            with _exporting(self.directory / BEST) as draft:
                description = describe_model(prepared, best.model)
                write_model_directory(
                    draft, problem, objective, best.model, best.buffers, description=description
                )
        model = session.recorded_state.model
        buffers = session.recorded_state.buffers
        description = describe_model(prepared, model)
        if len(buffers):
            with _name_in_error(path := self.directory / "buffers.npy"), replacing(path) as file:
                np.save(file, buffers)
            objective = objective.with_buffers(buffers)
        with _name_in_error(path := self.directory / "model.npy"):
            save_model(path, model, self.rounds, is_final="stopped" not in summary)
        with _exporting(self.directory / EXPORTED) as draft:
            write_network(draft, objective, model, mode_of=self.directory / "rounds.jsonl")
        for name, contents in (("model.json", description), ("summary.json", summary)):
            if contents:
                with _name_in_error(path := self.directory / name), replacing(path) as file:
                    file.write(json.dumps(contents, indent=2).encode() + b"\n")

    def _restore_totals(self, position: int) -> None:
        """Read the summary and the rounds from `position` on, before they are removed."""
        with (self.directory / "rounds.jsonl").open("rb") as file:
            file.seek(position)
            for line in file:
                with suppress(ValueError, LookupError, TypeError):  # a crash may have damaged it
                    self.totals.unfinished.add_bytes(json.loads(line))
        self.totals.restore(self.resumed, self.repeated_rounds, summary_in(self.directory))

    def _check_rounds(self, resumed: Checkpoint, experiment: Experiment) -> None:
        """Check that rounds.jsonl starts with the checkpoint's rounds, and count the later ones."""
        with (path := self.directory / "rounds.jsonl").open("rb") as file:
            sizes = (len(line) for line in file if line.endswith(b"\n"))
            kept = [*islice(sizes, self.rounds)]
            self.repeated_rounds = sum(1 for _ in sizes)
        if (len(kept), sum(kept)) != (self.rounds, resumed.rounds_bytes):
            hint = "" if resumed.path is None else older_checkpoint_hint(resumed.path, experiment)
            message = f"{path} does not start with the {self.rounds} rounds of {resumed.path}"
            raise ConfigError(message + hint, code="mismatch")


def write_experiment_file(directory: Path, experiment: Experiment) -> Path:
    with writing(directory):
        directory.mkdir(parents=True, exist_ok=True)
        with replacing(path := directory / "experiment.toml") as file:
            file.write(_encode_experiment(experiment))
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


@contextmanager
def _exporting(path: Path) -> Iterator[Path]:
    """Yield a draft directory, and move it to `path` if the block has created it."""
    with _name_in_error(path):
        # A partial export might load with random weights, so it is renamed when complete.
        shutil.rmtree(draft := path.with_suffix(".draft"), ignore_errors=True)
        yield draft
        if draft.exists():
            names = [".", _EXPORT_LIST, *(str(x.relative_to(draft)) for x in draft.rglob("*"))]
            (draft / _EXPORT_LIST).write_text("\n".join(names), "utf-8")
            if path.exists():  # it contains unrelated files
                backups = (path.with_suffix(f".orig-{number}") for number in count(1))
                backup = path.rename(next(each for each in backups if not each.exists()))
                logger.warning("moved the files that were in %s to %s", path, backup)
            draft.rename(path)


def _remove_export(path: Path) -> None:
    """Remove the exported model of an earlier run, but leave unrelated files in its directory."""
    with suppress(FileNotFoundError, NotADirectoryError):
        own = {path / name for name in (path / _EXPORT_LIST).read_text("utf-8").splitlines()}
        for file in sorted(own & {path, *path.rglob("*")}, reverse=True):  # directories come last
            with suppress(OSError):
                (file.rmdir if file.is_dir() else file.unlink)()


def _encode_experiment(experiment: Experiment) -> bytes:
    return tomli_w.dumps(write_experiment(experiment)).encode()


@contextmanager
def _name_in_error(path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise OSError(f"cannot write {path} ({error})") from error
