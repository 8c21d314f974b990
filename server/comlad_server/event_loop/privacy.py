"""Privacy bookkeeping on the server: count the rounds sent to devices, to report the true ε.

A round that is sent again after a restart of the server or a device gets new noise and spends
privacy again. Checkpoints and rounds.jsonl omit such rounds, so the count has its own file.
"""

import os
from collections import Counter
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Final

from msgspec import structs

from comlad.errors import MessageError, Status
from comlad.experiment import Experiment
from comlad.problems.datasets import is_on_devices
from comlad.wire import ReadyClaims
from comlad_server.connections.hooks import ServerHook
from comlad_server.records import EngineFacts
from comlad_server.storage.output_directory import SENT_ROUNDS
from comlad_server.storage.result_files import Results

# The file counts this many rounds in advance, so that few rounds wait for the disk.
_ROUNDS_AHEAD = 15


def with_privacy_mode(experiment: Experiment, *, simulates: bool) -> Experiment:
    """Resolve [privacy] mode: "protected" by default if the data stays on the devices."""
    privacy = experiment.privacy
    if privacy is None:
        return experiment
    if simulates:
        privacy.check_simulated()
    protects = is_on_devices(experiment.problem) and not simulates
    default_mode: Final = "protected" if protects else "simulated"
    return replace(experiment, privacy=privacy.resolved(default_mode))


class RequireNoise(ServerHook):
    """Refuses devices that do not claim to add privacy noise."""

    def admit(self, devices: Sequence[int], claims: ReadyClaims, is_match: bool) -> None:
        if not claims.adds_noise:
            reason = "this run requires differential privacy, but the device does not add noise"
            status = Status.FAILED_PRECONDITION
            raise MessageError(reason, status, key="adds_noise", code="missing")


class SentRounds(ServerHook):
    """Maintains `most`, an upper bound on the rounds that any device was sent, across restarts."""

    def __init__(self, results: Results) -> None:
        self._path = results.directory / SENT_ROUNDS
        self._by_device: Counter[int] = Counter()  # rounds sent since the last restart

        recorded = results.rounds + results.repeated_rounds  # the fallback if the file was lost
        with suppress(FileNotFoundError, ValueError):
            recorded = max(recorded, int(self._path.read_bytes()))
        self._before_restart = recorded
        self.most = recorded

        self._path.touch()
        self._write(recorded)

    def sending_round(self, devices: Iterable[int]) -> None:
        for device in devices:
            self._by_device[device] += 1
            self.most = max(self.most, self._before_restart + self._by_device[device])
        if self.most > self._written:
            self._write(self.most + _ROUNDS_AHEAD)

    def stop(self) -> None:
        """Write the exact count, without the rounds that were counted in advance."""
        with suppress(OSError):  # the bound merely stays higher
            self._write(self.most)

    def summary(self, facts: EngineFacts) -> EngineFacts:
        return structs.replace(facts, sent_rounds=self.most)

    def _write(self, count: int) -> None:
        with self._path.open("r+b", buffering=0) as file:  # in place, so that it is never empty
            file.write(b"%20d\n" % count)
            os.fsync(file.fileno())
        self._written = count
