"""Differential privacy against the server: secret noise, and a ledger entry for each release.

The server is not trusted here. It chooses the Welcome and each Round, and sees whether the devices
join and stay. So no refusal may depend on the values of a record; their number is public.
"""

import logging
import os
from collections.abc import Sequence
from dataclasses import replace
from datetime import UTC, datetime
from hashlib import sha256
from typing import Any, NoReturn

import numpy as np
from numpy.random import Generator
from numpy.typing import NDArray

from comlad.config import error_context
from comlad.datasets import is_on_devices
from comlad.engine import DeviceGroup
from comlad.errors import ConfigError, MessageError
from comlad.experiment import Setup, check_compatibility
from comlad.privacy import NO_REPORTS, SIMULATED, check_delta, noisy_gradients, with_noise
from comlad.problems import Arrays, Objective
from comlad.wire import Welcome
from comlad_device._ledger import Entry, Ledger

logger = logging.getLogger(__name__)

# Pairs of numbers that are drawn at a time.
_BLOCK = 4096


def check_privacy(
    welcome: Welcome, attack: object, *, has_ledger: bool, simulates: bool, reports: bool
) -> None:
    """Raise ConfigError unless the run is as private as it says, and as the options demand.

    Args:
        welcome: The experiment.
        attack: That of comlad-byzantine, which protects no data; else None.
        has_ledger: Whether --ledger is given.
        simulates: Whether --simulate-privacy is.
        reports: Whether --report is.
    """
    privacy = welcome.privacy
    if has_ledger and not (privacy and privacy.is_protected):
        found = "has no [privacy]" if privacy is None else "only simulates [privacy]"
        raise ConfigError(f"--ledger: the server's experiment {found}; nothing is sent")
    if privacy is None:
        return
    with error_context("the server's experiment:"):
        method = welcome.problem, welcome.coding, welcome.estimator, welcome.compressor
        check_compatibility(
            Setup(*method, welcome.batch, welcome.local, welcome.audited, privacy, attack)
        )
        privacy.check_problem(welcome.problem)
    if reports:
        raise ConfigError(NO_REPORTS)
    if has_ledger:
        return
    if attack is None and privacy.is_protected:
        raise ConfigError("--ledger is missing: [privacy] needs --ledger FILE and --max-epsilon E")
    if attack is None and is_on_devices(welcome.problem) and not simulates:
        raise ConfigError(f"--simulate-privacy is missing, since [privacy] is {SIMULATED}")
    logger.warning("privacy: %s", SIMULATED)


def protected_group(
    welcome: Welcome, group: DeviceGroup, arrays: Arrays, ledger: Ledger
) -> DeviceGroup:
    """Enter a run in the ledger; returns the group whose only way to its records has secret noise.

    Args:
        welcome: An experiment that `check_privacy` accepts with a ledger.
        group: From `welcome.group`.
        arrays: Its training data.
        ledger: That of these records.

    Raises:
        ConfigError: δ is too large for so many records, or the ledger refuses the run.
    """
    privacy, rounds = welcome.privacy, welcome.rounds
    assert privacy is not None
    records = arrays["sizes"][list(welcome.devices)].tolist()
    check_delta(privacy.delta, records)
    check_delta(ledger.delta, records, "--delta")
    run = sha256(repr(replace(welcome, evaluation_every=1)).encode()).hexdigest()[:16]
    now = f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%SZ}"
    entry = Entry(run, now, privacy.sigma(rounds), privacy.clip, sum(records))
    ledger.join(entry, rounds)
    spent = f"; {ledger.epsilon:.4g} of {ledger.max_epsilon:g} spent before"
    for line in privacy.describe(rounds, welcome.dimension, welcome.device_count, records, spent):
        logger.info("privacy: %s", line)
    for warning in privacy.warnings():
        logger.warning("%s", warning)
    clips = np.where(arrays["is_empty"], 0, privacy.clip)
    mechanism = _ProtectedMechanism(group, clips, entry.clip * entry.noise, ledger, rounds)
    sealed = _WithoutRecords(group.method.local.objective)
    return replace(group, method=with_noise(group.method, mechanism, sealed))


def secret_noise(count: int) -> NDArray[np.float64]:
    """Standard normal numbers from the system's cryptographic generator, by Box and Muller.

    Each is half the sum of four draws: a single one takes so few of all floats that it can be told
    from the number to which it was added (Holohan and Braghin, arXiv 2107.10138).
    """
    noise = np.empty((2, (count + 1) // 2))
    for start in range(0, noise.shape[1], _BLOCK):
        block = noise[:, start : start + _BLOCK]
        bits = np.frombuffer(os.urandom(32 * block.size), np.uint64).reshape(2, 4, -1)
        uniform = (bits >> np.uint64(11)) * 2.0**-53
        radii, angles = np.sqrt(-2 * np.log(1 - uniform[0])), 2 * np.pi * uniform[1]
        block[:] = (radii * np.cos(angles)).sum(axis=0), (radii * np.sin(angles)).sum(axis=0)
    return noise.ravel()[:count] / 2


class _ProtectedMechanism:
    """A `Mechanism` with an objective of its own, which uses none of the server's keys."""

    def __init__(
        self,
        group: DeviceGroup,
        clips: NDArray[np.float64],
        deviation: float,
        ledger: Ledger,
        rounds: int,
    ) -> None:
        self._objective, self._devices = group.method.local.objective, frozenset(group.devices)
        self._clips, self._deviation, self._ledger, self._rounds = clips, deviation, ledger, rounds
        self._request: object = None  # the last one, and its answer
        self._vectors: NDArray[Any] = np.empty(0)

    def __call__(
        self,
        objective: Objective,
        model: NDArray[Any],
        subsets: NDArray[np.intp],
        keys: Sequence[bytes],
        round: int,
    ) -> NDArray[Any]:
        asked = subsets.tolist()
        # One entry covers all devices of the process only if no record is in two vectors.
        if len(self._devices.intersection(asked)) < len(asked):
            raise MessageError(f"subsets {asked[:20]}: must be the devices' own, each once")
        if (request := (round, asked, model.tobytes())) != self._request:
            if self._ledger.spend() == self._rounds + 1:
                logger.warning(
                    "privacy: the server asks for more than its %d rounds, as after a restart; the "
                    "run exceeds its epsilon, and goes on up to --max-epsilon",
                    self._rounds,
                )
            noise = self._deviation * secret_noise(len(asked) * len(model)).reshape(len(asked), -1)
            self._vectors = noisy_gradients(self._objective, model, subsets, self._clips, noise)
            self._request = request
        return self._vectors.copy()


class _WithoutRecords(Objective):
    """The objective of a protected group: code that bypasses the mechanism fails."""

    def __init__(self, objective: Objective) -> None:
        self.dtype, self._dimension = objective.dtype, objective.dimension
        self._initial = objective.initial

    @property
    def dimension(self) -> int:
        return self._dimension

    def initial(self, rng: Generator) -> NDArray[Any]:
        return self._initial(rng)

    def gradients(self, model: NDArray[Any], subsets: NDArray[np.intp]) -> NoReturn:
        raise ConfigError("--ledger: the experiment needs gradients without noise; nothing is sent")

    def loss(self, model: NDArray[np.float64]) -> NoReturn:
        raise ConfigError("--ledger: the experiment needs a loss without noise; nothing is sent")
