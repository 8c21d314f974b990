"""The privacy ledger: a data owner's file that records how much budget each run has spent.

The ledger never understates the spending: a round is written to disk before its update is computed.
Each run has one JSON line, which is overwritten in place. Lines have a fixed length, so each lies
within one disk sector and a write never touches a different run's line.

To avoid a disk sync in every round, some rounds are reserved in advance. Unused reservations are
released unless the process is killed.

Spending is measured in Gaussian differential privacy. A run of T rounds with the noise multiplier σ
costs µ² = T/σ². These costs add up over runs, and the total is converted to ε at a given δ.
"""

import json
import logging
import math
import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from comlad.config import NonNegativeInt, PositiveFloat, Validated, read_fields
from comlad.errors import ConfigError, ErrorCode, Notice, log_notice
from comlad.rounds.privacy import check_guarantee, epsilon_of, mu_of
from comlad.system.files import write_key_file
from comlad.system.locks import LocksUnavailableError, lock
from comlad.system.portability import sync_directory

logger = logging.getLogger(__name__)

_LINE_BYTES = 256
# A tolerance for rounding in T/σ², so that a run can spend exactly the whole budget.
_BUDGET_TOLERANCE = 1e-12
_MAX_RESERVED_FRACTION = 0.05  # the largest fraction of a run that is reserved in advance


@dataclass(frozen=True, slots=True)
class Entry(Validated):
    """One run's line in the ledger."""

    run: str  # a digest of the run's id and of the settings that the devices know
    started: str  # the UTC time at which the devices first joined
    noise: PositiveFloat  # the noise multiplier σ
    clip: float  # the clipping norm C
    records: int  # the number of records m, summed over the devices of the process
    rounds: NonNegativeInt = 0  # the number of noisy sums that each record has contributed to
    finished: bool = False  # the server has ended the run; until then, devices may rejoin it

    @property
    def mu_squared(self) -> float:
        """µ² = T/σ², the run's cost in Gaussian differential privacy; it adds up over runs."""
        return self.rounds / (self.noise * self.noise)

    def line(self) -> bytes:
        """Encode the entry as JSON, padded to the fixed length of a line."""
        text = json.dumps({**asdict(self), "mu_squared": self.mu_squared})
        return f"{text:{_LINE_BYTES - 1}}\n".encode()


class Ledger:
    """A ledger file, locked until it is closed or the process exits.

    Args:
        path: The ledger file, which is created if it does not exist.
        max_epsilon: The largest ε that all runs together may spend.
        delta: The δ at which ε is computed. The experiment's δ is ignored, because the server
            chooses it.

    Raises:
        ConfigError: The file is unusable. All methods that write can raise this too.
    """

    def __init__(self, path: Path, max_epsilon: float, delta: float) -> None:
        check_guarantee(max_epsilon, delta, ("--max-epsilon", "--delta"))
        self.max_epsilon = max_epsilon
        self.delta = delta
        self._path = path
        self._max_mu_squared = mu_of(max_epsilon, delta) ** 2 * (1 + _BUDGET_TOLERANCE)
        self._current_line: int | None = None  # the line of the current run
        self._planned_rounds = 0  # the planned number of rounds of the current run
        self._reserved_rounds = 0  # rounds that are reserved on disk, but not used yet

        flags = os.O_RDWR | os.O_CREAT | getattr(os, "O_BINARY", 0)
        with self._translate_write_errors(), ExitStack() as on_error:
            self._file = os.open(path, flags, 0o600)
            on_error.callback(os.close, self._file)
            if not path.is_file():
                raise self._error("is not a regular file", "unwritable")
            try:
                on_error.enter_context(lock(path))
            except BlockingIOError as error:
                raise self._error("is in use by a different process", "unavailable") from error
            except LocksUnavailableError as error:  # two processes could each spend the budget
                problem = f"the file system of the ledger {path} has no locks ({error.strerror})"
                message = f"{problem}; move the ledger to a local disk, and pass it to --ledger"
                raise ConfigError(message, key="--ledger", code="unavailable") from error
            self._entries = self._read()
            sync_directory(path.resolve().parent)
            self._open_files = on_error.pop_all()

        if not self._entries:  # a mistyped or relative path would silently reset the budget
            notice = Notice(
                "new-ledger",
                f"{path.absolute()} is a new ledger; make sure that this data does not already "
                "have one",
            )
            log_notice(logger, notice)

    def close(self) -> None:
        self._open_files.close()

    def settle(self) -> None:
        """Release the unused reserved rounds, if the file is writable."""
        if self._current_line is not None and self._reserved_rounds:
            with suppress(ConfigError):
                self._write(self._current_line, self._entries[self._current_line])

    @property
    def epsilon(self) -> float:
        """The total ε spent by all runs."""
        return self._epsilon(self._spent_mu_squared)

    def join(self, run: Entry, rounds: int) -> None:
        """Start or rejoin a run; raise ConfigError if its remaining rounds exceed the budget."""
        self.settle()

        line = len(self._entries)
        # Reuse a line with no rounds, so that a hostile server cannot fill the disk with them.
        if self._entries and self._entries[-1].rounds == 0:
            line -= 1
        for index, entry in enumerate(self._entries):
            is_same_run = entry.run == run.run and entry.noise == run.noise
            if is_same_run and not entry.finished:
                line = index
                run = replace(run, started=entry.started, rounds=entry.rounds)

        remaining_rounds = max(rounds - run.rounds, 1)
        needed_mu_squared = replace(run, rounds=remaining_rounds).mu_squared
        total_mu_squared = self._spent_mu_squared + needed_mu_squared
        if total_mu_squared > self._max_mu_squared:
            needed_epsilon = self._epsilon(needed_mu_squared)
            total_epsilon = self._epsilon(total_mu_squared)
            raise ConfigError(
                f"this run needs epsilon = {needed_epsilon:.4g}, and {self.epsilon:.4g} is "
                f"already spent; the total of {total_epsilon:.4g} at delta = {self.delta:g} "
                f"exceeds --max-epsilon {self.max_epsilon:g}, so no updates are sent",
                key="--max-epsilon",
            )

        self._write(line, run)
        self._current_line = line
        self._planned_rounds = rounds

    def spend(self) -> int:
        """Record one more round and return the round count; raise ConfigError if over budget."""
        assert self._current_line is not None
        run = self._entries[self._current_line]
        if self._spent_mu_squared + 1 / run.noise**2 > self._max_mu_squared:
            raise ConfigError(
                f"leaving the run after {run.rounds} rounds: epsilon = {self.epsilon:.4g} is "
                f"spent, and one more round would exceed --max-epsilon {self.max_epsilon:g}",
                key="--max-epsilon",
            )

        run = replace(run, rounds=run.rounds + 1)
        if self._reserved_rounds:
            self._check_not_replaced()
            self._entries[self._current_line] = run
            self._reserved_rounds -= 1
        else:
            self._write(self._current_line, run, reserve=self._rounds_to_reserve(run))
        return run.rounds

    def _rounds_to_reserve(self, run: Entry) -> int:
        """Return the number of rounds to reserve in advance.

        `run` already includes the round that is being spent, whereas `_spent_mu_squared` does not.
        """
        remaining = self._planned_rounds - run.rounds
        # The rounds that the budget allows after the current one.
        affordable_rounds = (self._max_mu_squared - self._spent_mu_squared) * run.noise**2 - 1
        # A crash forfeits the reservation, so reserve only budget that this run does not need.
        spare_rounds = affordable_rounds - remaining
        reserved = int(min(_MAX_RESERVED_FRACTION * self._planned_rounds, remaining, spare_rounds))
        return max(reserved, 0)

    def finish(self) -> None:
        """Mark the current run as finished, so that repeating the experiment starts a new run."""
        if self._current_line is not None:
            self._write(
                self._current_line, replace(self._entries[self._current_line], finished=True)
            )
            self._current_line = None
        logger.info("privacy: spent epsilon = %.4g of %g", self.epsilon, self.max_epsilon)

    @property
    def _spent_mu_squared(self) -> float:
        """The total µ² of all runs."""
        return math.fsum(entry.mu_squared for entry in self._entries)

    def _epsilon(self, mu_squared: float) -> float:
        return epsilon_of(math.sqrt(mu_squared), self.delta)

    def _read(self) -> list[Entry]:
        with open(self._file, "rb", closefd=False) as file:
            lines = file.readlines()

        entries = []
        for number, line in enumerate(lines, start=1):
            entry = _parse_entry(line)
            if entry is None:
                raise self._error(f"is corrupt or was edited at line {number}", "unreadable")
            entries.append(entry)
        return entries

    def _write(self, line: int, entry: Entry, reserve: int = 0) -> None:
        """Overwrite or append a line, with `reserve` additional rounds recorded on disk."""
        self._reserved_rounds = 0  # if the write fails, assume that nothing is reserved
        data = replace(entry, rounds=entry.rounds + reserve).line()
        assert len(data) == _LINE_BYTES

        self._check_not_replaced()
        with self._translate_write_errors():
            os.lseek(self._file, line * _LINE_BYTES, os.SEEK_SET)
            if os.write(self._file, data) < len(data):
                os.ftruncate(self._file, len(self._entries) * _LINE_BYTES)
                raise self._error("cannot be written (the disk is full)", "unwritable")
            os.fsync(self._file)

        if line < len(self._entries):
            self._entries[line] = entry
        else:
            self._entries.append(entry)
        self._reserved_rounds = reserve

    def _check_not_replaced(self) -> None:
        with self._translate_write_errors():
            opened = os.fstat(self._file)
            if opened.st_nlink == 0 and not self._path.exists():
                self._restore_deleted_file()
                problem = "was deleted while it was in use"
                fix = "its contents were written again, so restart this process to continue"
                message = f"the ledger {self._path} {problem}, so no updates are sent; {fix}"
                raise ConfigError(message, key="--ledger", code="unwritable")
            if not os.path.samestat(self._path.stat(), opened):
                raise self._error("was replaced while it was in use", "mismatch")

    def _restore_deleted_file(self) -> None:
        """Write all entries to a new file, because a restart would otherwise reset the budget."""
        path = self._path.resolve()
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_key_file(path, b"".join(entry.line() for entry in self._entries), mode=0o600)
        sync_directory(path.parent)

    @contextmanager
    def _translate_write_errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise self._error(f"cannot be written ({error.strerror})", "unwritable") from error

    def _error(self, problem: str, code: ErrorCode) -> ConfigError:
        message = f"the ledger {self._path} {problem}, so no updates are sent"
        return ConfigError(message, key="--ledger", code=code)


def _parse_entry(line: bytes) -> Entry | None:
    """Decode a line of the ledger; None if it is corrupt."""
    try:
        table = json.loads(line)
        del table["mu_squared"]
        entry = read_fields(Entry, table)
        # Re-encoding checks that σ, the rounds and µ² agree, which detects a changed digit.
        return entry if entry.line() == line else None
    except (ArithmeticError, ConfigError, KeyError, TypeError, ValueError):
        return None
