"""Differential privacy against the server: secret noise, and a ledger entry for each release.

The server is not trusted here. It chooses the Welcome and every Round, and sees whether the devices
join and stay. No refusal may therefore depend on a record's values. The record count is public.
"""

import logging
import os
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from hashlib import sha256
from typing import Any, NoReturn

import numpy as np
from numpy.random import Generator
from numpy.typing import NDArray

from comlad.attacks import Attack
from comlad.config import error_context
from comlad.datasets import is_on_devices
from comlad.errors import ConfigError, MessageError
from comlad.method import TaskBatch
from comlad.privacy import NO_REPORTS, SIMULATED, check_delta, noisy_gradients, with_noise
from comlad.problems import Arrays, Objective
from comlad.rounds import DeviceGroup
from comlad.wire import Welcome
from comlad_device._ledger import Entry, Ledger

logger = logging.getLogger(__name__)

_BLOCK = 4096  # the number of Box-Muller pairs that are drawn at a time


def check_privacy(
    welcome: Welcome, attack: Attack | None, ledger: Ledger | None, simulates: bool, reports: bool
) -> None:
    """Raise ConfigError unless the run's privacy is sound and matches the device's options.

    `simulates` is --simulate-privacy, and `reports` is --report. An attacker protects no data.
    """
    privacy = welcome.privacy
    if ledger is not None and not (privacy and privacy.is_protected):
        found = "has no [privacy]" if privacy is None else "only simulates [privacy]"
        message = f"--ledger requires a protected run, but the server's experiment {found}"
        raise ConfigError(message, key="--ledger", code="conflict")
    if privacy is None:
        return
    with error_context("the server's experiment:"):
        welcome.check_compatibility(attack)
        privacy.check_problem(welcome.problem)
    if reports:
        raise ConfigError(NO_REPORTS, key="--report", code="conflict")
    if ledger is not None:
        return
    if attack is None and privacy.is_protected:
        message = "this run uses [privacy], which requires --ledger FILE and --max-epsilon E"
        raise ConfigError(message, key="--ledger", code="missing")
    if attack is None and is_on_devices(welcome.problem) and not simulates:
        message = f"[privacy] is {SIMULATED}; pass --simulate-privacy to join anyway"
        raise ConfigError(message, key="--simulate-privacy", code="missing")
    logger.warning("privacy: %s", SIMULATED)


def protected_group(
    welcome: Welcome, group: DeviceGroup, arrays: Arrays, ledger: Ledger
) -> DeviceGroup:
    """Enter a run in the ledger, and return a group that reads its records only through noise.

    Raises ConfigError if δ is too large for the number of records, or the ledger refuses the run.
    """
    privacy = welcome.privacy
    rounds = welcome.rounds
    assert privacy is not None
    records = arrays["sizes"][list(welcome.devices)].tolist()
    check_delta(privacy.delta, records)
    check_delta(ledger.delta, records, "--delta")
    run = sha256(repr(replace(welcome, evaluation_every=1)).encode()).hexdigest()[:16]
    now = f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%SZ}"
    entry = Entry(run, now, privacy.sigma(rounds), privacy.clip, sum(records))
    ledger.join(entry, rounds)
    spent = f"; {ledger.epsilon:.4g} of {ledger.max_epsilon:g} already spent"
    for line in privacy.describe(rounds, welcome.dimension, welcome.device_count, records, spent):
        logger.info("privacy: %s", line)
    for warning in privacy.warnings():
        logger.warning("%s", warning)
    clips = np.where(arrays["is_empty"], 0, privacy.clip)
    mechanism = _ProtectedMechanism(group, clips, entry.clip * entry.noise, ledger, rounds)
    sealed = _WithoutRecords(group.method.local.objective)
    return replace(group, method=with_noise(group.method, mechanism, sealed))


def secret_noise(count: int) -> NDArray[np.float64]:
    """Draw standard normal numbers from the system's cryptographic generator (Box-Muller).

    Each is half the sum of four draws. A single draw can take so few floating-point values that it
    could be separated from the number it is added to (Holohan and Braghin, arXiv 2107.10138).
    """
    noise = np.empty((2, (count + 1) // 2))
    for start in range(0, noise.shape[1], _BLOCK):
        block = noise[:, start : start + _BLOCK]
        bits = np.frombuffer(os.urandom(32 * block.size), np.uint64).reshape(2, 4, -1)
        uniform = (bits >> np.uint64(11)) * 2.0**-53
        radii = np.sqrt(-2 * np.log(1 - uniform[0]))
        angles = 2 * np.pi * uniform[1]
        block[:] = (radii * np.cos(angles)).sum(axis=0), (radii * np.sin(angles)).sum(axis=0)
    return noise.ravel()[:count] / 2


@dataclass(eq=False, repr=False)
class _ProtectedMechanism:
    """A `Mechanism` that has sole access to the records, and ignores the server's random keys."""

    _group: DeviceGroup
    _clips: NDArray[np.float64]
    _noise_std: float
    _ledger: Ledger
    _rounds: int
    _request: object = None  # the last request; repeating its answer costs no privacy
    _vectors: NDArray[Any] = field(init=False)

    def __call__(self, objective: Objective, batch: TaskBatch) -> NDArray[Any]:
        round = batch.round
        model = batch.model
        subsets = batch.subsets[:, 0]
        asked = subsets.tolist()
        # One entry covers all devices of the process only if no record is in two vectors.
        if len({*asked}.intersection(self._group.devices)) < len(asked):
            reason = f"each device must compute only its own subset, but got subsets {asked[:20]}"
            raise MessageError(reason, key="tasks", code="unexpected")
        if (request := (round, asked, model.tobytes())) != self._request:
            if self._ledger.spend() == self._rounds + 1:
                logger.warning(
                    "privacy: the server requested more than the planned %d rounds, possibly after "
                    "a restart; the run exceeds its epsilon and continues up to --max-epsilon",
                    self._rounds,
                )
            noise = self._noise_std * secret_noise(len(asked) * len(model)).reshape(len(asked), -1)
            records = self._group.method.local.objective
            self._vectors = noisy_gradients(records, model, subsets, self._clips, noise)
            self._request = request
        return self._vectors.copy()


class _WithoutRecords(Objective):
    """The objective of a protected group: code that bypasses the mechanism fails."""

    dimension = 0  # replaces the read-only property of `Objective`

    def __init__(self, objective: Objective) -> None:
        self.dtype = objective.dtype
        self.dimension = objective.dimension
        self._initial = objective.initial

    def initial(self, rng: Generator) -> NDArray[Any]:
        return self._initial(rng)

    def gradients(self, model: NDArray[Any], subsets: NDArray[np.intp]) -> NoReturn:
        self.loss(model)

    def loss(self, model: NDArray[np.float64]) -> NoReturn:
        message = "--ledger forbids losses and gradients without noise, but this run needs them"
        raise ConfigError(message, key="--ledger", code="conflict")
