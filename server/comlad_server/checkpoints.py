"""Checkpoints: files from which a run continues."""

import json
import re
import time
import zlib
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np

from comlad.datasets import open_columns
from comlad.errors import ConfigError
from comlad.experiment import Experiment, Prepared, python_files, with_earlier_scales
from comlad.problems import Data
from comlad.process.signals import POSTPONE_EXIT
from comlad.runs import ByteCount
from comlad.session import Snapshot, fixed_settings
from comlad_server._checkpoint_files import (
    checkpoint_path,
    drop_sent_model,
    list_checkpoints,
    read_checkpoint,
    remove_checkpoint,
    sync_directory,
    write_checkpoint,
)

__all__ = [
    "Checkpoint",
    "Checkpoints",
    "ServerTotals",
    "drop_sent_model",
    "find_checkpoint",
    "has_checkpoint",
    "older_checkpoint_hint",
    "remove_newer_checkpoints",
    "sync_directory",
    "with_checkpoint_scales",
]

_KEPT = 2


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """A run between two rounds.

    Args:
        snapshot: The state of the run.
        rounds_bytes: The size of rounds.jsonl up to this round.
        totals: The engine's own totals as JSON: `seconds`, and those of `ServerTotals`.
        path: The file that it was read from.
    """

    snapshot: Snapshot
    rounds_bytes: int
    totals: Mapping[str, Any] = field(default_factory=dict)
    path: Path | None = None


class ServerTotals:
    """Totals of a run that are in no round's record, over all its restarts.

    Args:
        devices: N.
    """

    def __init__(self, devices: int) -> None:
        self.setup = ByteCount(devices)  # bytes outside of rounds
        self.strangers = 0  # peers that were rejected before they joined
        self._resumed: list[Mapping[str, int]] = []
        self._seconds_before = 0.0
        self._started: float | None = None

    def start_clock(self) -> None:
        """Count seconds from now on."""
        self._started = time.perf_counter()

    @property
    def seconds(self) -> float:
        """The duration of all rounds."""
        since = 0.0 if self._started is None else time.perf_counter() - self._started
        return self._seconds_before + since

    def to_table(self) -> dict[str, Any]:
        """A JSON object for a checkpoint."""
        return {
            "seconds": self.seconds,
            "setup": self.setup.to_table(),
            "strangers": self.strangers,
            "resumed": list(self._resumed),
        }

    def restore(self, checkpoint: Checkpoint, repeated_rounds: int) -> None:
        """Continue the totals of a checkpoint.

        Args:
            checkpoint: One of this server, or of an in-process run, which has only seconds.
            repeated_rounds: Rounds that were closed after it and are run again.
        """
        table = checkpoint.totals
        self._seconds_before = table["seconds"]
        if "setup" in table:
            self.setup.restore(table["setup"])
        self.strangers = table.get("strangers", 0)
        restart = {"round": checkpoint.snapshot.round, "again": repeated_rounds}
        self._resumed = [*table.get("resumed", ()), restart]

    def summary(self) -> dict[str, Any]:
        """The keys `resumed` and `setup` of summary.json."""
        setup = {
            direction: {"tcp": layers.get("tcp")} | {k: n for k, n in layers.items() if k == "link"}
            for direction, layers in self.setup.totals().items()
        }
        return ({"resumed": self._resumed} if self._resumed else {}) | {"setup": setup}


class Checkpoints:
    """Writes the checkpoints of one run.

    Args:
        directory: The run's results; checkpoints are in its subdirectory `checkpoints`.
        prepared: The experiment.
        every: Rounds between two checkpoints; 0: none are written.
    """

    def __init__(self, directory: Path, prepared: Prepared, every: int) -> None:
        self._directory = directory / "checkpoints"
        self._run = {
            "experiment": fixed_settings(prepared.experiment),
            "files": _file_digests(prepared.experiment),
            "data_crc32": _checksum(prepared.data),
        }
        self._every = every
        self._saved = self._tried = 0  # the round of the last checkpoint, and of the last attempt

    def set_scales(self, prepared: Prepared) -> None:
        """Record the experiment with the scales that devices have stated."""
        self._run["experiment"] = fixed_settings(prepared.experiment)

    def due(self, rounds: int, at_the_end: bool = False) -> bool:
        """Whether to write one after so many rounds; the last one has all rounds."""
        if not self._every:
            return False
        if at_the_end:
            return rounds > self._saved
        return rounds - self._tried >= self._every

    def rounds(self) -> set[int]:
        """The rounds of the checkpoints in the directory."""
        return {int(path.stem[-10:]) for path in list_checkpoints(self._directory)}

    def save(self, checkpoint: Checkpoint) -> Path:
        """Write a checkpoint and keep the one before; returns its path.

        Raises:
            OSError: It could not be written; earlier ones stay.
        """
        snapshot = checkpoint.snapshot
        self._tried = snapshot.round  # a full disk is not tried again in the next round
        header = {
            **self._run,
            "round": snapshot.round,
            "rounds_bytes": checkpoint.rounds_bytes,
            "summary": snapshot.summary,
            "totals": checkpoint.totals,
        }
        if not self._directory.exists():
            self._directory.mkdir()
            sync_directory(self._directory.parent)
        path = checkpoint_path(self._directory.parent, snapshot.round)
        with POSTPONE_EXIT:
            write_checkpoint(path, header, snapshot.arrays)
        self._saved = snapshot.round
        for old in list_checkpoints(self._directory)[_KEPT:]:
            remove_checkpoint(old)
        return path


def find_checkpoint(
    directory: Path, prepared: Prepared, path: Path | None = None
) -> Checkpoint | None:
    """The checkpoint from which a run continues; None if there is none.

    Args:
        directory: The run's results.
        prepared: The experiment.
        path: The checkpoint (default: the newest in the directory).

    Raises:
        ConfigError: It is damaged, or of another experiment or other data; names an older one that
            can be used.
    """
    if path is None:
        present = list_checkpoints(directory / "checkpoints")
        if not present:
            return None
        path = present[0]
    experiment, data_crc32 = prepared.experiment, _checksum(prepared.data)
    try:
        checkpoint, earlier_crc32 = _read(path, experiment)
    except ConfigError as error:
        hint = older_checkpoint_hint(path, experiment)
        message = f"checkpoint {path} {error}{hint}"
        raise ConfigError(message, key=error.key, code=error.code) from error
    if earlier_crc32 != data_crc32:
        message = f"checkpoint {path} was written with different training data"
        raise ConfigError(message, code="mismatch")
    return checkpoint


def with_checkpoint_scales(directory: Path, prepared: Prepared, path: Path | None) -> Prepared:
    """The experiment with the scales of the run that it continues, if devices stated them.

    The model fits these only, also if the devices have other samples by now. The arguments are
    those of `find_checkpoint`, which reports a checkpoint that cannot be used.
    """
    if open_columns(prepared.experiment.problem):
        for file in [path] if path else list_checkpoints(directory / "checkpoints"):
            with suppress(ConfigError):
                return with_earlier_scales(
                    prepared, read_checkpoint(file)[0]["experiment"]["problem"]
                )
    return prepared


def has_checkpoint(out: Path, rounds: int) -> bool:
    """Whether the run in a directory can be resumed after so many rounds."""
    return any(int(path.stem[-10:]) == rounds for path in list_checkpoints(out / "checkpoints"))


def older_checkpoint_hint(path: Path, experiment: Experiment) -> str:
    """The end of an error message about a checkpoint: which older one can be used."""
    for older in list_checkpoints(path.parent):
        if older.name < path.name:
            with suppress(ConfigError):
                _read(older, experiment)
                return f"; use the previous checkpoint with --resume-from {older}"
    return ""


def remove_newer_checkpoints(directory: Path, rounds: int) -> None:
    """Remove drafts and the checkpoints of later rounds, which a resumed run writes again."""
    for path in sorted((directory / "checkpoints").glob("round-*"), reverse=True):
        match = re.fullmatch(r"round-(\d{10})\.np[yz]", path.name)
        if path.suffix == ".draft" or (match and int(match[1]) > rounds):
            path.unlink()


def _file_digests(experiment: Experiment) -> dict[str, str]:
    """The SHA-256 of each Python file of the experiment."""
    return {str(path): digest.hex() for path, digest in python_files(experiment).items()}


def _checksum(data: Data) -> int:
    """CRC-32 of the training data."""
    checksum = 0
    for name in sorted(data.train):
        checksum = zlib.crc32(np.ascontiguousarray(data.train[name]).data, checksum)
    return checksum


def _read(path: Path, experiment: Experiment) -> tuple[Checkpoint, int]:
    """The checkpoint, and the checksum of its run's data."""
    header, arrays = read_checkpoint(path)
    _check_settings(header["experiment"], json.loads(json.dumps(fixed_settings(experiment))))
    for path_of_code, text_digest in _file_digests(experiment).items():
        if header.get("files", {}).get(path_of_code) != text_digest:
            raise ConfigError(f"was written before {path_of_code} changed", code="mismatch")
    snapshot = Snapshot(header["round"], arrays, header["summary"])
    ledger, closing = snapshot.ledger(), experiment.audit.closing if experiment.audit else 0
    if snapshot.round > experiment.rounds + closing * len(ledger.findings if ledger else ()):
        raise ConfigError(
            f"contains {snapshot.round} rounds, but the experiment has only {experiment.rounds}",
            key="rounds",
            code="mismatch",
        )
    checkpoint = Checkpoint(snapshot, header["rounds_bytes"], header["totals"], path)
    return checkpoint, header["data_crc32"]


def _check_settings(earlier: Mapping[str, Any], present: Mapping[str, Any]) -> None:
    """Raise ConfigError for the first setting that differs from the checkpoint's."""
    for name in {**present, **earlier}:
        old, new, key = earlier.get(name), present.get(name), name
        if old == new:
            continue
        if isinstance(old, dict) and isinstance(new, dict):
            changed = next(k for k in {"kind": None} | new | old if old.get(k) != new.get(k))
            old, new, key = old.get(changed), new.get(changed), f"[{name}] {changed}"
        hint = (
            "a resumed run may change only name, rounds, [evaluation], deadline_s, too_few, "
            'repeats, samples, cap and (unless too_few = "skip") quorum'
        )
        if key == "rounds" and "privacy" in earlier:
            hint = (
                "the privacy guarantee depends on the number of rounds, so start a new run with "
                "start_from instead"
            )
        was, now = ("unset" if value is None else repr(value) for value in (old, new))
        raise ConfigError(
            f"was written with {key} = {was}, but it is now {now}; {hint}",
            key=key.lstrip("[").replace("] ", "."),
            code="mismatch",
        )
