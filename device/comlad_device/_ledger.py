"""The ledger of a data owner: a file with what each run has spent of the privacy budget.

It never says less than what was sent: a round is on the disk before its vector is computed. Each
run has a line of JSON, which is overwritten in place. All lines have the same length, so that each
lies within one sector of the disk, and no other run's line is ever written again.

So that not every round waits for the disk, some are booked in advance. Those that were not used
are taken back, unless the process is killed.
"""

import fcntl
import json
import logging
import math
import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from comlad.config import read_fields, require
from comlad.errors import ConfigError
from comlad.experiment import check_guarantee
from comlad.privacy import epsilon_of, mu_of

logger = logging.getLogger(__name__)

_LINE_BYTES = 256
# So that a run with the ε of the budget has its last round, however T/σ² is rounded.
_ROUNDING = 1e-12
# The largest part of a run that is booked in advance.
_AHEAD = 0.05


@dataclass(frozen=True, slots=True)
class Entry:
    """A line of a ledger, without `mu_squared`.

    Args:
        run: A digest of the experiment, as far as devices know it.
        started: When the devices first joined it, in UTC.
        noise: σ.
        clip: C.
        records: m, of all devices of the process.
        rounds: The number of noisy sums that were computed of a record.
        finished: Whether the server has ended the run; if not, the devices may return to it.
    """

    run: str
    started: str
    noise: float
    clip: float
    records: int
    rounds: int = 0
    finished: bool = False

    def __post_init__(self) -> None:
        require(0 < self.noise < math.inf, "noise", self.noise, "must be a positive number")
        require(self.rounds >= 0, "rounds", self.rounds, "must be at least 0")

    @property
    def mu_squared(self) -> float:
        return self.rounds / (self.noise * self.noise)

    def line(self) -> bytes:
        text = json.dumps({**asdict(self), "mu_squared": self.mu_squared})
        return f"{text:{_LINE_BYTES - 1}}\n".encode()


class Ledger:
    """A ledger, locked until it is closed or the process ends.

    Args:
        path: The file; it is created if it is missing.
        max_epsilon: The budget of all runs together.
        delta: The δ of that budget. Not the experiment's, which the server chooses.

    Raises:
        ConfigError: The budget is out of range, or the file cannot be written, is damaged or is in
            use. Methods that write raise it, too.
    """

    def __init__(self, path: Path, max_epsilon: float, delta: float) -> None:
        check_guarantee(max_epsilon, delta, ("--max-epsilon", "--delta"))
        self.max_epsilon, self.delta, self._path = max_epsilon, delta, path
        self._budget = mu_of(max_epsilon, delta) ** 2 * (1 + _ROUNDING)
        self._current: int | None = None  # the line of the run that was joined
        self._planned = 0  # its rounds
        self._ahead = 0  # rounds that the disk has beyond `_entries`
        with self._writing(), ExitStack() as on_error:
            self._file = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
            on_error.callback(self.close)
            if not path.is_file():
                raise self._error("must be a regular file")
            try:
                fcntl.flock(self._file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError as error:
                raise self._error("is in use: the other process must end first") from error
            self._entries = self._read()
            _sync_directory(path.resolve().parent)
            on_error.pop_all()
        if not self._entries:  # a relative path in another directory would renew the budget
            logger.warning(
                "%s is a new ledger: right only if these records have no other", path.absolute()
            )

    def close(self) -> None:
        os.close(self._file)

    def settle(self) -> None:
        """Take back the rounds that were booked in advance, if the file can be written."""
        if self._current is not None and self._ahead:
            with suppress(ConfigError):
                self._write(self._current, self._entries[self._current])

    @property
    def epsilon(self) -> float:
        """The ε that all runs have spent together."""
        return self._epsilon(self._spent)

    def join(self, run: Entry, rounds: int) -> None:
        """Begin a run of so many rounds, or return to it.

        Raises:
            ConfigError: Its remaining rounds would exceed the budget.
        """
        self.settle()
        entries = self._entries
        # A line without rounds is used again, so that a server cannot fill the disk with them.
        line = len(entries) - bool(entries and not entries[-1].rounds)
        for i, entry in enumerate(entries):
            if (entry.run, entry.noise, entry.finished) == (run.run, run.noise, False):
                line, run = i, replace(run, started=entry.started, rounds=entry.rounds)
        needed = replace(run, rounds=max(rounds - run.rounds, 1)).mu_squared
        if (total := self._spent + needed) > self._budget:
            raise ConfigError(
                f"--max-epsilon {self.max_epsilon:g}: the run needs epsilon = "
                f"{self._epsilon(needed):.4g} and {self.epsilon:.4g} is spent, together "
                f"{self._epsilon(total):.4g} at delta = {self.delta:g}; nothing is sent"
            )
        self._write(line, run)
        self._current, self._planned = line, rounds

    def spend(self) -> int:
        """Enter one more round of the run; returns their number.

        Raises:
            ConfigError: It would exceed the budget.
        """
        assert self._current is not None
        run = self._entries[self._current]
        if self._spent + 1 / run.noise**2 > self._budget:
            raise ConfigError(
                f"--max-epsilon {self.max_epsilon:g}: {self.epsilon:.4g} is spent after "
                f"{run.rounds} rounds of this run, and one more would exceed it; leaving the run"
            )
        run = replace(run, rounds=run.rounds + 1)
        if self._ahead:
            self._check_file()
            self._entries[self._current], self._ahead = run, self._ahead - 1
        else:
            # A kill loses them, so no more than the budget has beyond this run.
            left = self._planned - run.rounds
            spare = (self._budget - self._spent) * run.noise**2 - 1 - left
            self._write(self._current, run, max(int(min(_AHEAD * self._planned, left, spare)), 0))
        return run.rounds

    def finish(self) -> None:
        """End the run, if one was joined: the same experiment is a new run from now on."""
        if self._current is not None:
            self._write(self._current, replace(self._entries[self._current], finished=True))
            self._current = None
        logger.info("privacy: epsilon = %.4g of %g is spent", self.epsilon, self.max_epsilon)

    @property
    def _spent(self) -> float:
        return math.fsum(entry.mu_squared for entry in self._entries)

    def _epsilon(self, mu_squared: float) -> float:
        return epsilon_of(math.sqrt(mu_squared), self.delta)

    def _read(self) -> list[Entry]:
        with open(self._file, "rb", closefd=False) as file:
            lines = file.readlines()
        entries = []
        for number, line in enumerate(lines, 1):
            with suppress(ArithmeticError, ConfigError, KeyError, TypeError, ValueError):
                table = json.loads(line)
                del table["mu_squared"]
                # So σ, the rounds and µ² must agree, and one wrong digit is found.
                if (entry := read_fields(Entry, table)).line() == line:
                    entries.append(entry)
            if len(entries) < number:
                raise self._error(f"line {number} is damaged: must be as comlad-device wrote it")
        return entries

    def _write(self, line: int, entry: Entry, ahead: int = 0) -> None:
        self._ahead = 0  # after an error nothing is known to be booked
        data = replace(entry, rounds=entry.rounds + ahead).line()
        assert len(data) == _LINE_BYTES
        self._check_file()
        with self._writing():
            if os.pwrite(self._file, data, line * _LINE_BYTES) < len(data):
                os.ftruncate(self._file, len(self._entries) * _LINE_BYTES)
                raise self._error("cannot be written (no room for a line)")
            os.fsync(self._file)
        self._entries[line : line + 1], self._ahead = [entry], ahead

    def _check_file(self) -> None:
        with self._writing():
            if not os.path.samestat(self._path.stat(), os.fstat(self._file)):
                raise self._error("was replaced while it was in use")

    @contextmanager
    def _writing(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise self._error(f"cannot be written ({error.strerror})") from error

    def _error(self, reason: str) -> ConfigError:
        return ConfigError(f"--ledger {self._path}: {reason}; nothing is sent")


def _sync_directory(path: Path) -> None:
    """Make the name of a new file survive a loss of power."""
    directory = os.open(path, os.O_RDONLY)
    try:
        os.fsync(directory)
    finally:
        os.close(directory)
