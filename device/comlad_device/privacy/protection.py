"""Differential privacy against the server: add secret noise, and record each update's cost.

The server is not trusted here. It chooses the Welcome and every Round, and it sees whether the
devices join and stay. Whether a device refuses must therefore never depend on the values of its
records (training samples). The number of records is public.
"""

import logging
import math
import os
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from hashlib import sha256
from typing import Any, NoReturn

import numpy as np
from numpy.random import Generator
from numpy.typing import NDArray

from comlad.algorithms.attacks import Attack
from comlad.config import error_context
from comlad.errors import ConfigError, MessageError, Notice, log_notice
from comlad.problems import Arrays, Objective
from comlad.problems.datasets import is_on_devices
from comlad.rounds import DeviceGroup
from comlad.rounds.privacy import NO_REPORTS, SIMULATED, check_delta, noisy_gradients, with_noise
from comlad.rounds.stages import TaskBatch
from comlad.wire import Welcome
from comlad_device.privacy.ledger import Entry, Ledger

logger = logging.getLogger(__name__)

_PAIRS_PER_BLOCK = 4096  # the number of Box-Muller pairs that are drawn at a time
_DRAWS_PER_VALUE = 4  # the number of normal draws that are summed for each value of the noise


def check_privacy(
    welcome: Welcome, attack: Attack | None, ledger: Ledger | None, simulates: bool, reports: bool
) -> None:
    """Raise ConfigError unless the run's privacy is sound and matches the device's options.

    Args:
        welcome: The settings that the server has sent.
        attack: The devices' attack, if any. Attackers have no data to protect, so they need no
            ledger.
        ledger: The ledger of --ledger, if any.
        simulates: The value of --simulate-privacy.
        reports: The value of --report.
    """
    privacy = welcome.privacy
    is_protected = privacy is not None and privacy.is_protected
    if ledger is not None and not is_protected:
        problem = "has no [privacy]" if privacy is None else "only simulates [privacy]"
        message = f"--ledger requires a protected run, but the server's experiment {problem}"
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

    if attack is None and is_protected:
        message = "this run uses [privacy], which requires --ledger FILE and --max-epsilon E"
        raise ConfigError(message, key="--ledger", code="missing")
    if attack is None and is_on_devices(welcome.problem) and not simulates:
        message = f"[privacy] is {SIMULATED}; pass --simulate-privacy to join anyway"
        raise ConfigError(message, key="--simulate-privacy", code="missing")
    log_notice(logger, Notice("device-simulates-privacy", f"privacy: {SIMULATED}"))


def protected_group(
    welcome: Welcome, group: DeviceGroup, arrays: Arrays, ledger: Ledger
) -> DeviceGroup:
    """Enter a run in the ledger, and return a group that adds secret noise to every update.

    The returned group cannot compute anything else from its records.

    Raises:
        ConfigError: δ is too large for the number of records, or the ledger refuses the run.
    """
    privacy = welcome.privacy
    rounds = welcome.rounds
    assert privacy is not None
    records = arrays["sizes"][list(welcome.devices)].tolist()
    check_delta(privacy.delta, records)
    check_delta(ledger.delta, records, "--delta")

    # The server chooses the run's id, so a line of the ledger also depends on all settings.
    settings = repr(welcome.training_settings())
    entry = Entry(
        run=sha256(settings.encode()).hexdigest()[:16],
        started=f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%SZ}",
        noise=privacy.sigma(rounds),
        clip=privacy.clip,
        records=sum(records),
    )
    ledger.join(entry, rounds)

    spent = f"; {ledger.epsilon:.4g} of {ledger.max_epsilon:g} already spent"
    for line in privacy.describe(rounds, welcome.dimension, welcome.device_count, records, spent):
        logger.info("privacy: %s", line)
    for warning in privacy.warnings():
        log_notice(logger, warning)

    mechanism = _ProtectedMechanism(
        _group=group,
        _clips=np.where(arrays["is_empty"], 0, privacy.clip),
        _noise_std=entry.clip * entry.noise,
        _ledger=ledger,
        _rounds=rounds,
    )
    sealed = _WithoutRecords(group.method.local.objective)
    return replace(group, method=with_noise(group.method, mechanism, sealed))


def secret_noise(count: int) -> NDArray[np.float64]:
    """Draw standard normal numbers from the system's cryptographic generator (Box-Muller).

    Each number is the sum of four draws, divided by 2 to restore unit variance. A single draw has
    so few possible floating-point values that an observer could separate it from the value to which
    it was added (Holohan and Braghin, arXiv 2107.10138).
    """
    pairs = (count + 1) // 2
    noise = np.empty((2, pairs))
    for start in range(0, pairs, _PAIRS_PER_BLOCK):
        block = noise[:, start : start + _PAIRS_PER_BLOCK]
        random_bytes = os.urandom(8 * _DRAWS_PER_VALUE * block.size)
        bits = np.frombuffer(random_bytes, np.uint64).reshape(2, _DRAWS_PER_VALUE, -1)
        uniform = (bits >> np.uint64(11)) * 2.0**-53  # the top 53 bits, as a float in [0, 1)

        radii = np.sqrt(-2 * np.log(1 - uniform[0]))
        angles = 2 * np.pi * uniform[1]
        block[0] = (radii * np.cos(angles)).sum(axis=0)
        block[1] = (radii * np.sin(angles)).sum(axis=0)
    return noise.ravel()[:count] / math.sqrt(_DRAWS_PER_VALUE)


@dataclass(eq=False, repr=False)
class _ProtectedMechanism:
    """A `Mechanism` that has sole access to the records, and ignores the server's random keys."""

    _group: DeviceGroup
    _clips: NDArray[np.float64]  # the clipping norm of each record; 0 for an ignored record
    _noise_std: float
    _ledger: Ledger
    _rounds: int
    _request: object = None  # the last request; repeating its answer costs no privacy
    _vectors: NDArray[Any] = field(init=False)

    def __call__(self, objective: Objective, batch: TaskBatch) -> NDArray[Any]:
        model = batch.model
        subsets = batch.subsets[:, 0]
        requested = subsets.tolist()

        # The ledger charges one round for all devices of the process. That is correct only if no
        # record contributes to two vectors.
        distinct_own_subsets = set(requested).intersection(self._group.devices)
        if len(distinct_own_subsets) < len(requested):
            shown = requested[:20]
            reason = f"each device must compute only its own subset, but got subsets {shown}"
            raise MessageError(reason, key="tasks", code="unexpected")

        request = (batch.round, requested, model.tobytes())
        if request != self._request:
            self._spend_round()
            shape = (len(requested), -1)
            noise = self._noise_std * secret_noise(len(requested) * len(model)).reshape(shape)
            with_records = self._group.method.local.objective
            self._vectors = noisy_gradients(with_records, model, subsets, self._clips, noise)
            self._request = request
        return self._vectors.copy()

    def _spend_round(self) -> None:
        spent_rounds = self._ledger.spend()
        if spent_rounds == self._rounds + 1:
            notice = Notice(
                "privacy-rounds-exceeded",
                f"privacy: the server requested more than the planned {self._rounds} rounds, "
                "possibly after a restart; the run exceeds its epsilon and continues up to "
                "--max-epsilon",
            )
            log_notice(logger, notice)


class _WithoutRecords(Objective):
    """Replaces the objective of a protected group, so that bypassing the noise is an error."""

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
