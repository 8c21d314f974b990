"""The [privacy] table of an experiment, its guarantee, and the checks on which that depends.

The guarantee is (ε, δ)-differential privacy for each record, over a run of T rounds. A device does
not rely on the server for the checks: it repeats them on the settings that it receives when it
joins.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Literal, cast

import numpy as np

from comlad.config import require
from comlad.errors import ConfigError, Notice
from comlad.problems import PROBLEMS, ClippingObjective, Objective, ObjectiveCapabilities, Problem
from comlad.problems.datasets import columns_without_scales, is_on_devices
from comlad.rounds.privacy._mechanism import (
    MAX_EPSILON,
    MIN_DELTA,
    SimulatedMechanism,
    mu_of,
)

Mode = Literal["protected", "simulated"]

# Problems that encode each record independently and clip per-sample gradients.
PRIVATE_PROBLEMS = (
    "least-squares",
    "linear-regression",
    "logistic-regression",
    "ridge-regression",
    "softmax-regression",
    "torch",
)
# Estimators that use one gradient per round, at the server's model.
PRIVATE_ESTIMATORS = (
    "byz-dm21",
    "diana",
    "ef14",
    "ef21",
    "ef21-sgdm",
    "momentum",
    "plain",
    "rosdhb",
)

# Messages that other packages show too.
SIMULATED = "SIMULATED: the noise is derived from the seed and protects nobody"
NO_REPORTS = (
    "--report cannot be combined with [privacy] or --ledger, because the reported loss and "
    "accuracy have no noise; remove --report"
)
# A larger ε triggers a warning, following the advice of Ponomareva et al., arXiv 2303.00654.
_WEAK_EPSILON = 10


@dataclass(frozen=True, slots=True)
class Privacy:
    """The [privacy] table: devices clip per-sample gradients and add Gaussian noise.

    Args:
        epsilon: ε, the privacy budget of each record for the whole run.
        delta: δ of the (ε, δ) guarantee. Keep it below 1/m for a device with m records.
        clip: C, the norm to which per-sample gradients are clipped.
        mode: "protected" uses secret noise, and each device records its spent budget in a ledger.
            "simulated" derives the noise from the seed. The default is "protected" if comlad-server
            runs with data = "devices", and "simulated" otherwise.
    """

    epsilon: float
    delta: float = 1e-5
    clip: float = 1.0
    mode: Mode | None = None

    def __post_init__(self) -> None:
        check_guarantee(self.epsilon, self.delta)
        # Far outside this range the noise would underflow, or sums would overflow.
        require(1e-6 <= self.clip <= 1e6, "clip", self.clip, "must be from 1e-06 to 1e+06")

    @property
    def is_protected(self) -> bool:
        return self.mode == "protected"

    def resolved(self, default: Mode) -> "Privacy":
        """Return a copy of the settings whose `mode` is `default`, unless a mode is already set."""
        return replace(self, mode=self.mode or default)

    def sigma(self, rounds: int) -> float:
        """Return the noise multiplier σ with which `rounds` rounds spend exactly the budget ε."""
        return math.sqrt(rounds) / mu_of(self.epsilon, self.delta)

    def simulated(self, rounds: int) -> SimulatedMechanism:
        """Return a mechanism with seeded noise that spends the budget ε in `rounds` rounds."""
        return SimulatedMechanism(self.clip, self.sigma(rounds))

    def check_problem(self, problem: Problem) -> None:
        """Raise ConfigError if a device would leak statistics of its records during setup."""
        if not is_on_devices(problem):
            return
        if columns_without_scales(problem):
            message = (
                "[privacy] cannot be combined with standardizing by the devices' statistics, which "
                'have no noise; set [problem] standardize = "test" or false, or give means and '
                "deviations (and label_scale for a regression)"
            )
            raise ConfigError(message, key="problem.standardize", code="conflict")
        if problem.classes is None and not problem.accepts_real_labels():
            message = "[privacy] requires [problem] classes; inferring them would leak the labels"
            raise ConfigError(message, key="problem.classes", code="missing")

    def check_objective(self, problem: Problem, objective: Objective) -> None:
        """Raise ConfigError unless the objective clips per-sample gradients."""
        kind = PROBLEMS.kind_of(problem)
        if not _clips_each_record(objective, kind):
            message = (
                f"[privacy] requires per-sample gradient clipping, which problem {kind!r} lacks; "
                "give its objective sizes, scales and its own clipped_gradients method, and "
                "declare capabilities = ObjectiveCapabilities(clips_each_record=True)"
            )
            raise ConfigError(message, key="problem.kind", code="conflict")

        # Clip the gradients of an empty batch. An objective that cannot clip then raises its own
        # error now, before the run starts.
        clipping = cast("ClippingObjective", objective)
        model = np.zeros(objective.dimension)
        no_subsets = np.zeros(0, np.intp)
        clips = np.zeros(clipping.sizes.sum())
        clipping.clipped_gradients(model, no_subsets, clips)

    def check_simulated(self) -> None:
        """Raise ConfigError if the mode is "protected".

        Commands that can only simulate the noise call this method.
        """
        require(
            not self.is_protected,
            "[privacy] mode",
            self.mode,
            'must be "simulated" for this command',
            hint="protected runs require comlad-server and comlad-device --ledger",
            code="conflict",
        )

    def warnings(self) -> list[Notice]:
        """Return a warning if ε is too large to be a meaningful guarantee."""
        if self.epsilon <= _WEAK_EPSILON:
            return []
        return [
            Notice(
                "weak-epsilon",
                f"[privacy] epsilon = {self.epsilon:g} is a weak guarantee; aim for 10 or less",
            )
        ]

    def describe(
        self, rounds: int, dimension: int, devices: int, records: Sequence[int], spent: str = ""
    ) -> list[str]:
        """Return the lines to print before a run: the guarantee, and the cost of the noise.

        Args:
            rounds: T, the number of rounds.
            dimension: Q, the number of model parameters.
            devices: The number of vectors in a round.
            records: The known record counts; the other devices are assumed to be similar.
            spent: Text to append to the guarantee, about the budget that is already spent.
        """
        subject = f"each of {sum(records):,} records" if records else "each record"
        guarantee = (
            f"epsilon = {self.epsilon:g}, delta = {self.delta:g} for {subject} "
            f"after {rounds} rounds{spent}. "
            "A record is one row, so a person with several rows has less protection"
        )

        # Compute the expected norm of the noise in the average, in units of the clipping norm. This
        # first value assumes one record per device; the noise falls in proportion to the records.
        noise = self.sigma(rounds) * math.sqrt(dimension / devices)
        if records:
            mean_inverse_square = sum(count**-2 for count in records) / len(records)
            noise *= math.sqrt(mean_inverse_square)
            cost = f"{noise:.2f} times the clipping norm: expect {_describe_accuracy_loss(noise)}"
        else:
            cost = f"as large as the clipping norm at {noise:,.0f} records per device; use more"

        lines = [guarantee, f"the noise in the average is {cost}"]
        if not self.is_protected:
            lines.append(SIMULATED)
        return lines


def _clips_each_record(objective: Objective, kind: str) -> bool:
    """Return True if the objective can be trusted to clip the gradient of each record separately.

    `kind` is the name of the objective's problem.
    """
    if not isinstance(objective, ClippingObjective):
        return False
    return kind in PRIVATE_PROBLEMS or ObjectiveCapabilities.of(objective).clips_each_record


def check_guarantee(
    epsilon: float, delta: float, keys: tuple[str, str] = ("epsilon", "delta")
) -> None:
    """Raise ConfigError unless ε and δ are in the supported range.

    `keys` holds the names under which the user sets ε and δ, for the error message.
    """
    epsilon_key, delta_key = keys
    epsilon_range = f"must be above 0 and at most {MAX_EPSILON:g}"
    require(0 < epsilon <= MAX_EPSILON, epsilon_key, epsilon, epsilon_range)
    delta_range = f"must be at least {MIN_DELTA:g} and below 1"
    require(MIN_DELTA <= delta < 1, delta_key, delta, delta_range)


def check_delta(delta: float, records: Sequence[int], key: str = "[privacy] delta") -> None:
    """Raise ConfigError unless δ < 1/m, where m is the largest of the devices' record counts."""
    max_records = max(records, default=1)
    requirement = f"must be below 1/{max_records} for {max_records} records"
    hint = "a larger delta would allow publishing a whole record"
    require(delta < 1 / max_records, key, delta, requirement, hint=hint)


def _describe_accuracy_loss(noise: float) -> str:
    """Describe the loss of accuracy for a noise norm in units of the clipping norm."""
    if noise > 1:
        return "a large loss or no useful model; try fewer rounds, more records or a smaller model"
    if noise > 0.6:
        return "to lose several points of accuracy"
    return "a small loss of accuracy"
