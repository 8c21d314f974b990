"""Backdoor attacks: keep the model accurate, but control its prediction if a trigger is present."""

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from comlad.attacks._protocol import View
from comlad.config import require
from comlad.problems import Objective, Trigger


@dataclass(frozen=True, slots=True, kw_only=True)
class Backdoor:
    """Honest training on samples with a trigger and the target label (data poisoning).

    Gu et al., "BadNets", arXiv 1708.06733. The run reports the metric `attack_success_rate`.

    Attacker knowledge: the data of its own subsets.

    Args:
        trigger: The pattern and its target, such as { patch = 3, target = 0 }; see backdoors.md
            (default: [evaluation] trigger, otherwise the default trigger for the data).
        fraction: The fraction of its samples that an attacker poisons.
        since: The first round of the attack. Before it, the attackers are honest.
        until: The first round in which the attackers are honest again (default: never).
    """

    trigger: Trigger | None = None
    fraction: float = 0.5
    since: int = 0
    until: int | None = None

    def __post_init__(self) -> None:
        if self.trigger is None:
            object.__setattr__(self, "trigger", Trigger())
        require(0 < self.fraction <= 1, "fraction", self.fraction, "must be in (0, 1]")
        require(self.since >= 0, "since", self.since, "must be at least 0")
        is_valid = self.until is None or self.until > self.since
        require(is_valid, "until", self.until, f"must be greater than since ({self.since})")

    def no_effect(self, devices: int, rounds: int) -> str | None:
        if self.since < rounds:
            return None
        return f"since = {self.since} is after the last round; try since = {rounds // 2}"

    def is_active(self, round: int) -> bool:
        return self.since <= round and (self.until is None or round < self.until)

    def poisoned(self, objective: Objective, rank: int = 0, attackers: int = 1) -> Objective:
        """The objective of the attacker with this rank among all `attackers`, in order of id."""
        assert self.trigger is not None
        return self.trigger.poisoned(objective, self.fraction)

    def __call__(self, view: View) -> NDArray[np.float64]:
        return self.factor(view) * view.honest if self.is_active(view.round) else view.honest

    def factor(self, view: View) -> float:
        """The multiplier of the vector that was computed on the poisoned data."""
        return 1.0


@dataclass(frozen=True, slots=True, kw_only=True)
class ModelReplacement(Backdoor):
    """The poisoned update, scaled up to outweigh the honest updates in the mean.

    Bagdasaryan et al., "How To Backdoor Federated Learning", AISTATS 2020, Equation 3
    (train-and-scale). With [local] steps and a late `since`, a single round replaces the model.

    Attacker knowledge: the data of its own subsets, and the numbers of devices and attackers.

    Args:
        boost: γ, the multiplier (default: n / f for n devices per round).
        f: The number of Byzantine devices (default: the number in the run).
    """

    boost: float | None = None
    f: int | None = None

    def __post_init__(self) -> None:
        Backdoor.__post_init__(self)
        _require_positive("boost", self.boost)
        require((self.f or 0) >= 0, "f", self.f, "must be at least 0")

    def factor(self, view: View) -> float:
        return self.boost or (view.participants or view.device_count) / (self.f or 1)


@dataclass(frozen=True, slots=True, kw_only=True)
class DistributedBackdoor(Backdoor):
    """Each attacker trains on one part of the trigger, and the whole trigger is used in the test.

    Xie et al., "DBA: Distributed Backdoor Attacks against Federated Learning", ICLR 2020. The
    pixels, columns or tokens are divided among the attackers in order of device id.

    Attacker knowledge: the data of its own subsets, and the ids of the other attackers.

    Args:
        boost: The multiplier of the update; the paper's single-shot attack uses 100.
    """

    boost: float = 1.0

    divides_trigger = True

    def __post_init__(self) -> None:
        Backdoor.__post_init__(self)
        _require_positive("boost", self.boost)

    def poisoned(self, objective: Objective, rank: int = 0, attackers: int = 1) -> Objective:
        assert self.trigger is not None
        return self.trigger.poisoned(objective, self.fraction, rank, attackers)

    def factor(self, view: View) -> float:
        return self.boost


@dataclass(frozen=True, slots=True, kw_only=True)
class BoundedBackdoor(Backdoor):
    """The poisoned update, scaled up or down to a norm that passes clipping and norm filters.

    Sun et al., "Can You Really Backdoor Federated Learning?", arXiv 1911.07963, Section 2. The
    paper projects after every local step; this attack scales the final update.

    Attacker knowledge: the data of its own subsets, and the server's bound if `norm` is set.

    Args:
        norm: The norm of the update (default: the norm of the device's update on clean data, which
            it computes too).
    """

    norm: float | None = None

    def __post_init__(self) -> None:
        Backdoor.__post_init__(self)
        _require_positive("norm", self.norm)

    def factor(self, view: View) -> float:
        bound = self.norm or float(np.linalg.norm(view.coded_gradient(view.task)))
        return bound / (float(np.linalg.norm(view.honest)) or 1.0)


def _require_positive(key: str, value: float | None) -> None:
    require(value is None or 0 < value < np.inf, key, value, "must be a positive number")
