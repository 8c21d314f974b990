"""Backdoor attacks: keep the model accurate, but control its prediction if a trigger is present."""

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from comlad.aggregation import Aggregation
from comlad.attacks._optimal import aggregator_effect
from comlad.attacks._protocol import View
from comlad.config import require
from comlad.problems import Objective, Trigger


@dataclass(frozen=True, slots=True, kw_only=True)
class Backdoor:
    """Honest training on samples with a trigger and the target label (data poisoning).

    Gu et al., "BadNets", arXiv 1708.06733. The run reports the metric `attack_success_rate`.

    Attacker knowledge: the data of its own subsets.

    Args:
        trigger: The pattern and its target, such as { patch = 3, target = 0 }
            (default: [evaluation] trigger, otherwise the default trigger for the data).
        fraction: The fraction of its samples that an attacker poisons.
    """

    trigger: Trigger | None = None
    fraction: float = 0.5

    def __post_init__(self) -> None:
        if self.trigger is None:
            object.__setattr__(self, "trigger", Trigger())
        require(0 < self.fraction <= 1, "fraction", self.fraction, "must be in (0, 1]")

    def poisoned(self, objective: Objective, rank: int = 0, attackers: int = 1) -> Objective:
        """The objective of the attacker with this rank among all `attackers`, in order of id."""
        assert self.trigger is not None
        return self.trigger.poisoned(objective, self.fraction)

    def __call__(self, view: View) -> NDArray[np.float64]:
        return view.honest


@dataclass(frozen=True, slots=True, kw_only=True)
class ModelReplacement(Backdoor):
    """The poisoned update, scaled up to outweigh the honest updates in the mean.

    Bagdasaryan et al., "How To Backdoor Federated Learning", AISTATS 2020, Equation 3
    (train-and-scale). With [local] steps, a single late round of [attack] schedule suffices.

    Attacker knowledge: the data of its own subsets, and the numbers of devices and attackers.

    Args:
        boost: γ, the multiplier (default: n / f, the inverse of the share of attackers).
        f: The number of Byzantine devices (default: the number in the run).
    """

    boost: float | None = None
    f: int | None = None

    def __post_init__(self) -> None:
        Backdoor.__post_init__(self)
        _require_positive("boost", self.boost)
        require((self.f or 0) >= 0, "f", self.f, "must be at least 0")

    def __call__(self, view: View) -> NDArray[np.float64]:
        boost = self.boost or view.device_count / (self.f or 1)
        return boost * view.honest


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

    def __call__(self, view: View) -> NDArray[np.float64]:
        return self.boost * view.honest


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

    def __call__(self, view: View) -> NDArray[np.float64]:
        bound = self.norm or float(np.linalg.norm(view.coded_gradient(view.task)))
        return bound / (float(np.linalg.norm(view.honest)) or 1.0) * view.honest


@dataclass(frozen=True, slots=True, kw_only=True)
class OptimalBackdoor(Backdoor):
    """An adaptive backdoor, which hides the poisoned update p among the honest vectors.

    The attacker wants the aggregate to be M + p, where M is the honest mean. In every round, it
    simulates the aggregator on f copies of six candidates, and sends the one that comes closest:
    M + (n/f) p, which is exact for the mean; M plus p scaled to 0.5, 1 or 2 times the median
    distance of honest vectors from M; and M + z σ sign(p) for z = 0.7 or 3, where σ is their
    standard deviation (as in Baruch et al., NeurIPS 2019). The simulation ignores compression.

    Attacker knowledge: the vectors of all honest devices, the aggregator and its f.

    Args:
        aggregator: The aggregator to attack, as a table (default in an experiment file:
            [aggregator]).
        f: The number of Byzantine devices (default in an experiment file: the number in the run).
        tolerate: The number of Byzantine devices that the aggregator expects (default: f, or in an
            experiment file [devices] tolerate).
    """

    aggregator: Aggregation
    f: int
    tolerate: int | None = None
    fraction: float = 1.0

    uses_honest_vectors = True

    def __post_init__(self) -> None:
        Backdoor.__post_init__(self)
        require(self.f >= 0, "f", self.f, "must be at least 0")
        require((self.tolerate or 0) >= 0, "tolerate", self.tolerate, "must be at least 0")

    def __call__(self, view: View) -> NDArray[np.float64]:
        honest, push, f = view.honest_vectors, view.honest, max(self.f, 1)
        tolerate = f if self.tolerate is None else self.tolerate
        effect = aggregator_effect(view, self.aggregator, f, tolerate)
        inlier = push * np.sqrt(np.median(honest.squared_distances) / (push @ push or 1))
        shifts = [push * (len(honest) + f) / f, inlier / 2, inlier, inlier * 2]
        shifts += [z * honest.deviation * np.sign(push) for z in (0.7, 3)]
        candidates = [honest.mean + shift for shift in shifts]
        return min(candidates, key=lambda vector: float(np.linalg.norm(effect(vector) - push)))


def _require_positive(key: str, value: float | None) -> None:
    require(value is None or 0 < value < np.inf, key, value, "must be a positive number")
