"""Data poisoning attacks: flipped labels and backdoors.

A *backdoor* makes the model predict a target label for any input that contains a *trigger*, such as
a small patch of pixels, while the model stays accurate on clean inputs.

The training data is split into *subsets* (shards). In each round, a device's *task* assigns it one
or more of them, which are its *own subsets*.

An attack with a `poisoned` method replaces the data of its device, and the device then follows the
protocol. For such an attack, `view.honest` is therefore the update computed on the poisoned data.
"""

from dataclasses import dataclass

import numpy as np

from comlad.algorithms.attacks._honest_vectors import with_norm
from comlad.algorithms.attacks._interface import AttackCapabilities, Vector, View
from comlad.config.fields import Fraction, NonNegativeInt, PositiveFloat, Validated
from comlad.errors import ConfigError
from comlad.problems import LabelledObjective, Objective, Trigger, rounding_bound


@dataclass(frozen=True, slots=True)
class LabelFlip:
    """Honest training on flipped labels (data poisoning).

    Karimireddy, He and Jaggi, "Learning from History for Byzantine Robust Optimization", ICML 2021,
    arXiv 2012.10333. Label y becomes K − 1 − y, where K is the number of classes. Regression
    targets and ±1 labels are negated. The estimator's state, such as momentum, is also computed
    from the flipped labels.

    Attacker knowledge: the data of its own subsets.
    """

    def poisoned(self, objective: Objective) -> Objective:
        """Return the objective with flipped labels; raises ConfigError if it has no labels."""
        if not isinstance(objective, LabelledObjective):
            raise ConfigError("the attack requires a problem with labels", code="conflict")
        return objective.with_flipped_labels()

    def __call__(self, view: View) -> Vector:
        return view.honest


@dataclass(frozen=True, slots=True, kw_only=True)
class Backdoor(Validated):
    """Honest training on samples with a trigger and the target label (data poisoning).

    Gu et al., "BadNets", arXiv 1708.06733. The run reports the metric `attack_success_rate`.

    Attacker knowledge: the data of its own subsets.

    Args:
        trigger: The pattern and its target, such as { patch = 3, target = 0 } for a patch of 3×3
            pixels (default: [evaluation] trigger if it is set, otherwise the default of each key).
        fraction: The fraction of its samples that an attacker poisons.
    """

    trigger: Trigger | None = None
    fraction: Fraction = 0.5

    def __post_init__(self) -> None:
        Validated.__post_init__(self)
        # An experiment that sets [evaluation] trigger has already passed it as `trigger`.
        if self.trigger is None:
            object.__setattr__(self, "trigger", Trigger())

    def poisoned(self, objective: Objective, rank: int = 0, attackers: int = 1) -> Objective:
        """Return the objective in which `fraction` of the samples have the trigger and its target.

        Args:
            objective: The objective on the clean data.
            rank: The position of this attacker among all attackers, counted from 0.
            attackers: The number of attackers among which the trigger is divided. Only an attack
                that declares `divides_trigger` is called with `rank` and `attackers`.
        """
        assert self.trigger is not None  # set by `__post_init__`
        return self.trigger.poisoned(objective, self.fraction, rank, attackers)

    def __call__(self, view: View) -> Vector:
        return view.honest


@dataclass(frozen=True, slots=True, kw_only=True)
class ModelReplacement(Backdoor):
    """The poisoned update, scaled up to outweigh the honest updates in the mean.

    Bagdasaryan et al., "How To Backdoor Federated Learning", AISTATS 2020, Equation 3
    (train-and-scale). If devices take local steps, attacking in a single round near the end is
    enough; choose that round with `attack.schedule`.

    Attacker knowledge: the data of its own subsets, and the numbers of devices and attackers.

    Args:
        boost: γ, the multiplier (default: n / f, the inverse of the share of attackers).
        f: The number of Byzantine devices (default: the number in the run).
    """

    boost: PositiveFloat | None = None
    f: NonNegativeInt | None = None

    def __call__(self, view: View) -> Vector:
        boost = self.boost
        if boost is None:
            n = view.participants or view.device_count  # the number of devices in this round
            # An experiment fills in `f`. Without it, or if it is 0, assume a single attacker.
            boost = n / (self.f or 1)
        poisoned_update = view.honest
        return boost * poisoned_update


@dataclass(frozen=True, slots=True, kw_only=True)
class DistributedBackdoor(Backdoor):
    """Each attacker trains on one part of the trigger, and evaluation uses the whole trigger.

    Xie et al., "DBA: Distributed Backdoor Attacks against Federated Learning", ICLR 2020. The
    trigger's pixels or columns are divided among the attackers in order of device id.

    Attacker knowledge: the data of its own subsets, and the ids of the other attackers.

    Args:
        boost: The multiplier of the update; the paper's single-shot attack uses 100.
    """

    boost: PositiveFloat = 1.0

    capabilities = AttackCapabilities(divides_trigger=True)

    def __call__(self, view: View) -> Vector:
        poisoned_update = view.honest
        return self.boost * poisoned_update


@dataclass(frozen=True, slots=True, kw_only=True)
class BoundedBackdoor(Backdoor):
    """The poisoned update, scaled up or down to a norm that passes clipping and norm filters.

    Sun et al., "Can You Really Backdoor Federated Learning?", arXiv 1911.07963, Section 2. The
    paper bounds the norm after every local step; this attack scales only the final update.

    Attacker knowledge: the data of its own subsets, and the server's bound if `norm` is set.

    Args:
        norm: The norm of the update (default: the norm of the device's update on clean data).
    """

    norm: PositiveFloat | None = None

    def __call__(self, view: View) -> Vector:
        target_norm = self.norm
        if target_norm is None:
            clean_update = view.coded_gradient(view.task)  # computed on the unpoisoned data
            target_norm = float(np.linalg.norm(clean_update))

        poisoned_update = view.honest
        return with_norm(poisoned_update, target_norm)


@dataclass(frozen=True, slots=True)
class ToleranceBackdoor(Validated):
    """The honest update, shifted toward a backdoor by less than a rounding tolerance.

    Let g be the honest update, and τ the largest relative rounding difference between honest hosts.
    Each coordinate moves by `size` · τ · max|g|, with the sign of the gradient on poisoned samples.
    Adam normalizes each coordinate, so it amplifies this shift where honest gradients are 0.

    Attacker knowledge: the data of its own subsets.

    Args:
        trigger: The pattern and its target, as for `backdoor`.
        size: The shift in units of τ. An audit that allows for rounding tolerates 2τ or more.
    """

    trigger: Trigger | None = None
    size: PositiveFloat = 1.8

    capabilities = AttackCapabilities(uses_gradients=True)

    def __post_init__(self) -> None:
        Validated.__post_init__(self)
        # An experiment that sets [evaluation] trigger has already passed it as `trigger`.
        if self.trigger is None:
            object.__setattr__(self, "trigger", Trigger())

    def __call__(self, view: View) -> Vector:
        assert self.trigger is not None  # set by `__post_init__`
        clean = without_local_steps(view.objective)
        poisoned = self.trigger.poisoned(clean)
        poisoned_gradient = poisoned.gradients(view.model, view.subsets).sum(axis=0)
        # With complex-valued gradient coding, an update has two numbers per parameter. `np.resize`
        # then repeats the signs.
        signs = np.resize(np.sign(poisoned_gradient), len(view.honest))

        # `samples` has one array of sample indices per subset, whose last axis is the minibatch.
        batch_size = view.samples[0].shape[-1] if view.samples else None
        tau = rounding_bound(clean, batch_size)
        shift = self.size * tau * float(np.abs(view.honest).max())
        return view.honest + shift * signs  # type: ignore[no-any-return]


def without_local_steps(objective: Objective) -> Objective:
    """Return an objective whose `gradients` are true gradients.

    If devices take local steps, a view's objective is a `LocalTraining` of comlad.rounds.stages. It
    returns local updates in place of gradients, and keeps the problem's objective as `base`.
    """
    return getattr(objective, "base", objective)
