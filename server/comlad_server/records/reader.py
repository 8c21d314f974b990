"""Read the directory of a finished or running experiment; see docs/reference/result-files.md."""

import dataclasses
import json
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, BinaryIO, Self

from comlad.config.checks import unreadable_file_error
from comlad.config.fields import read_fields
from comlad.config.saved import read_saved_tables, refuse_outdated_run
from comlad.errors import ConfigError
from comlad.rounds.device_settings import Devices
from comlad.system.locks import is_locked
from comlad_server.ledger.figures import ConfiguredAttackers
from comlad_server.records.device_review import DeviceReview
from comlad_server.records.metrics import site_metrics
from comlad_server.records.round_record import RoundRecord
from comlad_server.records.status import RunState, RunStatus
from comlad_server.records.summary import Summary
from comlad_server.records.totals import Totals
from comlad_server.records.unrecorded import read_unrecorded


class RunReader:
    """Reads a run directory incrementally. Each call of `read` updates the attributes.

    Args:
        directory: The run's output directory.
        with_device_bytes: Parse the bytes of each device in every round, even if the run has ended.
    """

    def __init__(self, directory: Path, *, with_device_bytes: bool = False) -> None:
        self.directory = directory
        self._with_device_bytes = with_device_bytes
        self.experiment: dict[str, Any] = {}  # all settings, including derived ones
        self.summary: Summary | None = None  # the contents of summary.json, once it is final
        self.totals = Totals(0)
        self._position = 0  # in rounds.jsonl, after the last line that was read
        self._last_line = b""
        self._assigned_line = b""  # the last line with an assignment
        # Whether a running process holds the lock on rounds.jsonl; None if that is unknown.
        self._has_writer: bool | None = False

    def read(self) -> Iterator[RoundRecord]:
        """Add each new, completely written round to `totals`, and yield it.

        Reading restarts at round 0 if the run was resumed or replaced since the last call. By
        default, the records of a run that has ended omit `device_bytes`, which are slow to parse.
        Their totals are taken from the summary instead.

        Raises:
            ConfigError: A file is missing or invalid, or the summary has more rounds than the log.
        """
        file = self.directory / "rounds.jsonl"
        with translate_read_errors(file), file.open("rb") as lines:
            # The order matters: a run writes its last round, then its summary, and then unlocks.
            self._has_writer = is_locked(file)
            previous_summary = self.summary
            self.summary = read_summary(self.directory)
            self.experiment = read_saved_tables(self.directory)

            summary_changed = previous_summary is not None and previous_summary != self.summary
            can_continue = self._seek_to_new_lines(lines)
            has_grown = self.experiment["devices"]["count"] != self.totals.devices
            if summary_changed or has_grown or not can_continue:
                lines.seek(0)
                self._position = 0
                self._last_line = b""
                self._assigned_line = b""
                self.totals = Totals(self.experiment["devices"]["count"])

            with_device_bytes = self._with_device_bytes or self.summary is None
            devices = saved_devices(self.experiment)
            attackers = ConfiguredAttackers(devices, self.experiment["seed"])
            for line in lines:
                if not line.endswith(b"\n"):  # it is still being written
                    break
                record = RoundRecord.from_text(line, with_device_bytes=with_device_bytes)
                self.totals.add(record, attackers.in_round(record.round), devices.per_round)
                self._position += len(line)
                self._last_line = line
                if record.assignment is not None:
                    self._assigned_line = line
                yield record

        if self.summary is None:
            self.totals.ledger.set_unrecorded(read_unrecorded(self.directory))
        else:
            self._add_summary(self.summary, file)

    @classmethod
    def of_all_rounds(cls, directory: Path) -> Self:
        """Return a reader whose `totals` include every round that has been written."""
        reader = cls(directory)
        for _ in reader.read():
            pass
        return reader

    def last_assigned_round(self) -> RoundRecord | None:
        """The last record with an `assignment` that has been read, including its `device_bytes`."""
        if not self._assigned_line:
            return None
        return RoundRecord.from_text(self._assigned_line)

    def _seek_to_new_lines(self, lines: BinaryIO) -> bool:
        """Seek past the last line that was read; return False if there is none or it changed."""
        if self._position == 0:
            return False
        lines.seek(self._position - len(self._last_line))
        return lines.readline() == self._last_line

    def _add_summary(self, summary: Summary, rounds_file: Path) -> None:
        """Complete the totals from summary.json, and check that no round is missing."""
        totals = self.totals
        with translate_read_errors(self.directory / "summary.json"):
            if summary.rounds == 0:  # no line has the server's evaluation
                totals.metrics = summary.initial.by_name()
            totals.add_final_results(summary)

        # A stopped run may have been unable to write its last line.
        rounds = summary.rounds
        if totals.rounds < rounds and summary.stopped is None:
            message = (
                f"{rounds_file} has only {totals.rounds} of the {rounds} rounds in summary.json"
            )
            raise ConfigError(message, code="mismatch")

    def rows(self) -> list[dict[str, float]]:
        """Return one `Totals.row` per round, including the site metrics of the resulting model."""
        rows: dict[int, dict[str, float]] = {}  # by the number of closed rounds
        for record in self.read():
            # The site metrics of a round describe the model that the previous round produced.
            if record.sites and record.round in rows:
                rows[record.round].update(site_metrics(record.sites))
            rows[record.round + 1] = self.totals.row(record)

        latest = self.totals.sites
        if latest and latest["rounds"] in rows:
            rows[latest["rounds"]].update(site_metrics(latest["metrics"]))
        return list(rows.values())

    def final_summary(self) -> Summary:
        """The contents of summary.json; raises ConfigError if the run has not ended."""
        if self.summary is None:
            message = f"{self.directory} has no final summary.json; wait until the run has ended"
            raise ConfigError(message, code="missing")
        return self.summary

    def review_devices(self) -> DeviceReview:
        """Describe the devices after the rounds that have been read."""
        devices = saved_devices(self.experiment)
        return DeviceReview(self.totals, devices, self.experiment["seed"], self.experiment)

    def status(self, review: DeviceReview | None = None) -> RunStatus:
        """The status of the run, without advice and the fields that only a live server knows.

        A caller that already has the result of `review_devices` can pass it to save time.
        """
        verdict = None
        if self.summary is not None:
            verdict = self.summary.verdict
            reason = self.summary.stopped or ""
            state = RunState.after(verdict)
        elif self._has_writer is None:
            state = RunState.UNKNOWN
            reason = "this system cannot tell whether the run is still training"
        elif self._has_writer:
            state = RunState.TRAINING
            reason = ""
        else:
            state = RunState.STOPPED
            reason = "the run was killed"
        name = str(self.experiment["name"])
        rounds = self.experiment["rounds"]

        return RunStatus.from_totals(
            self.totals,
            review or self.review_devices(),
            name=name,
            rounds=rounds,
            state=state,
            reason=reason,
            verdict=verdict,
        )


def read_summary(directory: Path) -> Summary | None:
    """The contents of a run's summary.json; None if the run has not ended.

    A server writes a provisional summary before it delivers the final model. A running server is
    about to replace that summary, so it is returned only if the server is known to be killed.

    Raises:
        ConfigError: The file is invalid, or the run is outdated.
    """
    summary = parse_summary(directory)
    if summary is None or not summary.provisional:
        return summary

    rounds_file = directory / "rounds.jsonl"
    with translate_read_errors(rounds_file):
        may_be_running = rounds_file.exists() and is_locked(rounds_file) is not False
    if may_be_running:
        return None
    return parse_summary(directory)  # the server may have replaced it just before it unlocked


def parse_summary(directory: Path) -> Summary | None:
    """Like `read_summary`, but also return the provisional summary of a running server."""
    refuse_outdated_run(directory)
    file = directory / "summary.json"
    with translate_read_errors(file):
        try:
            return Summary.from_json(json.loads(file.read_text("utf-8")))
        except FileNotFoundError:
            return None


def saved_devices(saved: Mapping[str, Any]) -> Devices:
    """Parse only [devices] of saved tables, for a report. Other tables may require PyTorch."""
    trusted = saved.get("aggregator", {}).get("trusted")
    devices = read_fields(Devices, saved["devices"])
    return dataclasses.replace(devices, trusted=trusted)


@contextmanager
def translate_read_errors(path: Path) -> Iterator[None]:
    """Turn errors from reading or interpreting a result file into ConfigError."""
    try:
        yield
    except ConfigError:
        raise
    except (OSError, UnicodeDecodeError) as error:
        raise unreadable_file_error(path, error) from error
    except (AttributeError, LookupError, RecursionError, TypeError, ValueError) as error:
        reason = f"the key {error} is missing" if isinstance(error, KeyError) else error
        message = f"{path} is not a valid comlad result file ({reason})"
        raise ConfigError(message, code="unreadable") from error
