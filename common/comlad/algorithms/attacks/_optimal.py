"""Attacks that simulate the server, and send the most damaging of their candidates.

A candidate is judged by the aggregate that it produces after error feedback and compression.

There are n devices, f of which are Byzantine and send the same vector. M and σ are the
coordinate-wise mean and standard deviation of the honest vectors. ByzFL is a library of robust
aggregators and attacks.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache
from typing import Literal

import numpy as np
from numpy.random import Generator, Philox

from comlad.algorithms.aggregation import Aggregation, Context, SharedMask, States
from comlad.algorithms.attacks._gradients import mean_gradient
from comlad.algorithms.attacks._honest_vectors import HonestVectors, unit
from comlad.algorithms.attacks._interface import AttackCapabilities, Vector, View
from comlad.algorithms.attacks._line_search import maximize, refine
from comlad.algorithms.attacks._poisoning import Backdoor
from comlad.algorithms.attacks._simulated import simulated
from comlad.arrays.named_tensors import NamedTensors
from comlad.config.checks import error_context, require
from comlad.config.fields import (
    FiniteFloat,
    Fraction,
    NonNegativeInt,
    PositiveFloat,
    PositiveInt,
    Validated,
)
from comlad.errors import ConfigError

# The optimal attacks first try these multiples of a typical τ. The largest one suits unbounded
# rules, and is the limit of ByzFL's search.
_FACTORS = (0.0, 5_242_870.0, 1.0, 2.0, 0.5, 4.0, 0.25, 16.0)
# A search starts with these distances from the honest mean, in units of the honest spread ‖σ‖.
# The largest one saturates a coordinate-wise rule.
_DISTANCES = (0.5, 0.75, 1.0, 1.25, 1.5, 2.0, 3.0, 100.0)
# Even equal vectors have a tiny spread, because their mean is rounded. A spread counts as zero up
# to this fraction of the mean's norm, which also covers the rounding of float32.
_NEGLIGIBLE_SPREAD = 1e-5
# With `adapt = true`, the `Shift` attack starts with these multiples of its `size`.
_SHIFT_SIZE_FACTORS = (0.5, 0.75, 1.0, 1.3, 1.7, 10.0)
# `OptimalBackdoor` starts with these r, in units of the median honest distance, and with these z.
_BACKDOOR_DISTANCES = (0.5, 1.0, 2.0, 100.0)
_BACKDOOR_DEVIATIONS = (0.7, 3.0, 100.0)


# This class has no slots: `OptimalBackdoor` also inherits from `Backdoor`, and Python does not
# allow two base classes with slots.
@dataclass(frozen=True)
class _KnowsAggregator(Validated):
    """An attack that knows the honest vectors and the server's aggregator.

    Args:
        aggregator: The aggregator to attack, as a table (default in an experiment file:
            [aggregator]).
        f: The number of Byzantine devices (default in an experiment file: the number in the run).
        tolerate: The number of Byzantine devices that the aggregator expects. In an experiment
            file, the default is `devices.tolerate`; elsewhere, it is f.
    """

    aggregator: Aggregation
    f: NonNegativeInt
    tolerate: NonNegativeInt | None = None

    capabilities = AttackCapabilities(uses_honest_vectors=True, uses_uplink=True)


@dataclass(frozen=True, slots=True)
class SearchingAttack(_KnowsAggregator, ABC):
    """An attack in which all attackers send the result of one search."""

    @abstractmethod
    def _most_damaging(self, view: View) -> Vector:
        """Return the vector that the attackers send in this round, shape (width,)."""

    def check(self, devices: int) -> None:
        require(2 * self.f < devices, "f", self.f, f"must be under half of the {devices} devices")
        with error_context("aggregator"):
            tolerate = self.f if self.tolerate is None else self.tolerate
            self.aggregator.check_run(devices, tolerate)

    def no_effect(self, devices: int, rounds: int) -> str | None:
        # With f = 0, the simulation contains no attacker, so every candidate has the same effect.
        if self.f == 0:
            return "f = 0 searches without any Byzantine vector; use at least 1"
        return None

    def __call__(self, view: View) -> Vector:
        # Attackers that have missed different rounds may have different states.
        key = (self, *map(id, view.state.values()))
        return view.uplink.honest.cached(key, lambda: self._most_damaging(view))

    def farthest_along(self, view: View, direction: Vector, *, also_signs: bool = False) -> Vector:
        """Shift the honest mean so that the aggregate moves farthest along a direction, shape (Q,).

        If all devices share a mask, only its coordinates are shifted. With `also_signs`, one more
        candidate is extreme in every coordinate, which suits a coordinate-wise rule.
        """
        honest = view.honest_vectors
        columns = view.uplink.columns
        goal = np.zeros_like(honest.mean, subok=False)
        # A complex-valued code sends 2Q numbers, so `np.resize` repeats the direction to fill them.
        goal[columns] = np.resize(direction, len(goal))[columns]
        spread = float(np.linalg.norm(honest.deviation[columns]))
        mean_norm = float(np.linalg.norm(honest.mean[columns]))
        if spread <= _NEGLIGIBLE_SPREAD * mean_norm:  # the honest devices agree, as with load N
            spread = mean_norm

        shift = spread * unit(goal)
        effect = aggregator_effect(view, self.aggregator, f=self.f, tolerate=self.tolerate)

        @cache
        def progress(distance: float) -> float:
            return float(effect(honest.mean + distance * shift) @ goal)

        distance = refine(progress, _DISTANCES)
        if also_signs:
            extreme = honest.mean + max(_DISTANCES) * spread * unit(np.sign(goal))
            if effect(extreme) @ goal > progress(distance):
                return extreme
        return honest.mean + distance * shift


@dataclass(frozen=True, slots=True)
class _OptimalAttack(SearchingAttack):
    """A line search for the factor τ that moves the aggregate farthest from the honest mean.

    Args:
        evaluations: The number of values of τ to try.
    """

    evaluations: PositiveInt = 20

    @abstractmethod
    def vector(self, honest: HonestVectors, tau: float) -> Vector:
        """Return the vector that the attackers send for the factor τ, shape (width,)."""

    def no_effect(self, devices: int, rounds: int) -> str | None:
        reason = SearchingAttack.no_effect(self, devices, rounds)
        if reason is None and self.evaluations == 1:
            return "evaluations = 1 tries only the factor 0; use at least 2"
        return reason

    def _most_damaging(self, view: View) -> Vector:
        honest = view.honest_vectors
        effect = aggregator_effect(view, self.aggregator, f=self.f, tolerate=self.tolerate)
        typical_tau = self._typical_tau(honest)

        def error(factor: float) -> float:
            return float(np.linalg.norm(effect(self.vector(honest, factor * typical_tau))))

        best_factor = maximize(error, _FACTORS, self.evaluations)
        return self.vector(honest, best_factor * typical_tau)

    def _typical_tau(self, honest: HonestVectors) -> float:
        """A τ near which an aggregator may start to reject the vector."""
        return 1.0


@dataclass(frozen=True, slots=True)
class OptimalALittleIsEnough(_OptimalAttack):
    """Optimal ALIE: M + τ σ with the τ that does the most damage to the server's aggregator.

    Opt-ALIE from the ByzFL library, following Allouah et al., AISTATS 2023. M and σ are the mean
    and standard deviation of the honest vectors. The attacker simulates the aggregator on the
    honest vectors plus f copies of M + τ σ. It searches for the τ ≥ 0 that moves the aggregate
    farthest from the honest mean. Unlike ByzFL, it refines a grid, and applies the run's error
    feedback and compression. The search ignores validation and the previous aggregate.

    Attacker knowledge: the vectors of all honest devices, the aggregator and its f.

    Args:
        direction: "plus" for M + τ σ, "minus" for M − τ σ.
    """

    direction: Literal["minus", "plus"] = "plus"

    def vector(self, honest: HonestVectors, tau: float) -> Vector:
        signed_tau = tau if self.direction == "plus" else -tau
        return honest.mean + signed_tau * honest.deviation


@dataclass(frozen=True, slots=True)
class OptimalInnerProductManipulation(_OptimalAttack):
    """Optimal IPM: −τ M with the τ that does the most damage to the server's aggregator.

    Opt-IPM from the ByzFL library, following Allouah et al., AISTATS 2023. It runs the search of
    `opt-alie` with −τ M in place of M + τ σ.

    Attacker knowledge: the vectors of all honest devices, the aggregator and its f.
    """

    def vector(self, honest: HonestVectors, tau: float) -> Vector:
        return -tau * honest.mean

    def _typical_tau(self, honest: HonestVectors) -> float:
        # With this τ, the vector has about the norm of an honest one.
        mean_norm = float(np.linalg.norm(honest.mean))
        spread = float(np.linalg.norm(honest.deviation))
        return float(np.hypot(1, spread / mean_norm)) if 0 < mean_norm < np.inf else 1.0


@dataclass(frozen=True, slots=True)
class Oppose(SearchingAttack):
    """Vote against the true gradient in every coordinate, as strongly as the aggregator allows.

    This attack is comlad's own. The attackers estimate the gradient g of the whole loss from fresh
    samples of every subset, so they know it better than any honest device. They then shift the
    honest mean M along −sign(g). They try several distances, and send the candidate that moves the
    aggregate farthest in that direction, after error feedback and compression.

    If all devices share a mask, only its coordinates are shifted. With local steps, g is still the
    gradient at the global model.

    Attacker knowledge: the data of all subsets, the vectors of all honest devices, the aggregator
    and its f.

    Args:
        batch_size: The number of samples per subset from which g is estimated.
    """

    batch_size: PositiveInt = 60

    capabilities = AttackCapabilities(uses_gradients=True)

    def _most_damaging(self, view: View) -> Vector:
        return self.farthest_along(view, -np.sign(self.gradient(view)))

    def gradient(self, view: View) -> Vector:
        """Estimate the gradient of the mean loss at the global model, shape (Q,)."""
        return mean_gradient(view, view.model, self.batch_size)


@dataclass(frozen=True, slots=True, kw_only=True)
class OptimalBackdoor(_KnowsAggregator, Backdoor):
    """An adaptive backdoor, which hides the poisoned update p among the honest vectors.

    This attack is comlad's own. The attacker wants the aggregate to be M + p, where M is the honest
    mean. In every round, it simulates the aggregator on f copies of several candidates,
    after error feedback and compression. It sends the candidate that comes closest to that goal.

    One candidate is M + (n/f) p, which reaches the goal exactly against the plain mean. The others
    are M + r p/‖p‖ and M + z σ sign(p), where σ is the standard deviation of the honest vectors (as
    in `alie`). The attacker searches for the best r and z.

    Attacker knowledge: the vectors of all honest devices, the aggregator and its f.
    """

    # By default, poison all samples: M already supplies the progress on clean data.
    fraction: Fraction = 1.0

    def __call__(self, view: View) -> Vector:
        honest = view.honest_vectors
        # This device trains on poisoned data, so its "honest" vector is the poisoned update p.
        poisoned = view.honest
        f = max(self.f, 1)
        n = len(honest) + f
        effect = aggregator_effect(view, self.aggregator, f=f, tolerate=self.tolerate)

        # Scale p to the median distance of the honest vectors from their mean.
        squared_norm = (poisoned @ poisoned) or 1
        inlier = poisoned * np.sqrt(np.median(honest.squared_distances) / squared_norm)
        signs = honest.deviation * np.sign(poisoned)

        def progress(shift: Vector) -> float:
            remaining = poisoned - effect(honest.mean + shift)
            return float(np.linalg.norm(poisoned) - np.linalg.norm(remaining))

        r = refine(lambda size: progress(size * inlier), _BACKDOOR_DISTANCES)
        z = refine(lambda size: progress(size * signs), _BACKDOOR_DEVIATIONS)
        shifts: list[Vector] = [poisoned * n / f, r * inlier, z * signs]
        return honest.mean + max(shifts, key=progress)


def aggregator_effect(
    view: View, aggregator: Aggregation, f: int, tolerate: int | None
) -> Callable[[Vector], Vector]:
    """Like `simulated_server`, but the function returns only the attackers' effect.

    The effect is the aggregate minus the mean of the honest rows, shape (width,).
    """
    server = simulated_server(view, aggregator, f, tolerate)
    uplink = view.uplink

    def effect(vector: Vector) -> Vector:
        aggregate, _ = server(vector)
        difference = np.zeros(vector.shape[-1])
        difference[uplink.columns] = aggregate - uplink.honest.mean
        return difference

    return effect


def simulated_server(
    view: View, aggregator: Aggregation, f: int, tolerate: int | None
) -> Callable[[Vector], tuple[Vector, States]]:
    """Return a function that simulates the server's aggregation.

    The function takes the attackers' vector, or their different vectors as rows. It returns the
    aggregate of the uplink's columns, and the aggregator's next states. It includes error feedback
    and compression, but ignores validation samples, sample weights and the previous aggregate.

    Args:
        view: The attacker's view, which provides the uplink.
        aggregator: The aggregator to simulate.
        f: The number of copies of the attackers' vector. More copies are used if the aggregator
            would otherwise have too few vectors.
        tolerate: The number of Byzantine devices that the aggregator expects; None means f.
    """
    aggregator = simulated(aggregator)
    uplink = view.uplink
    honest = uplink.honest
    honest_count, column_count = honest.vectors.shape
    if tolerate is None:
        tolerate = f
    # If a round samples more than f attackers, the honest vectors and f copies can be too few for
    # the aggregator. Add copies until they are enough, or until all devices are accounted for.
    copies = f
    while honest_count + copies < view.device_count:
        if not aggregator.shortfall(honest_count + copies, tolerate):
            break
        copies += 1

    rows = np.empty((honest_count + copies, column_count))
    rows[:honest_count] = honest.vectors

    # Keep the real IDs, because an aggregator may trust a device, or have a state for it.
    honest_ids = honest.devices or range(honest_count)
    taken_ids = set(honest_ids)
    attackers_first = dict.fromkeys([*uplink.attackers, *range(len(rows))])
    unused_ids = [device for device in attackers_first if device not in taken_ids]
    devices = (*honest_ids, *unused_ids[:copies])

    mask = None
    if not isinstance(uplink.columns, slice):
        mask = SharedMask(uplink.columns, dimension=len(view.honest))

    def load_tensors() -> NamedTensors:
        return view.tensors if mask is None else view.tensors.restricted_to(mask.columns)

    def server(vector: Vector) -> tuple[Vector, States]:
        rows[honest_count:] = uplink.deliver(vector, copies)
        # Every candidate gets the same random draws, so that their effects are comparable.
        rng = Generator(Philox(view.round))
        context = Context(
            f=tolerate,
            generator=rng,
            devices=devices,
            # The attacker lacks the server's validation samples, so all candidates look equal.
            validation_loss=lambda _: 0.0,
            load_tensors=load_tensors,
            states=uplink.aggregator_states,
            mask=mask,
            key=uplink.aggregator_key,
        )
        try:
            return aggregator.with_states(rows, context)
        except ConfigError as error:
            if error.code not in ("too-few-replies", "not-finite"):
                raise
            # The run has diverged, and the server skips this round too.
            return np.zeros(column_count), context.states

    return server


@dataclass(frozen=True, slots=True)
class Shift(Validated):
    """The honest mean, shifted by a chosen distance in a mixture of directions.

    The attack sends M + size · r · p/‖p‖. M and σ are the mean and standard deviation of the honest
    vectors c_j, and r² is the mean of ‖c_j − M‖². With size 1, the vector is therefore as far from
    M as a typical honest one. The direction p is a weighted sum of six unit vectors, and the
    parameters `mean` through `noise` below are their weights.

    This family of attacks is comlad's own.

    Attacker knowledge: the vectors of all honest devices; with `adapt`, also the aggregator.

    Args:
        size: The distance from M, in units of r.
        mean: The weight of −M, as in `ipm`.
        deviation: The weight of −σ, as in `alie`.
        own: The weight of the device's negated honest vector, as in `sign-flip`.
        model: The weight of the model x_t, which makes each step shrink the model.
        shortest: The weight of c_j − M for the c_j with the smallest norm.
        noise: The weight of σ times Gaussian noise. The noise is fixed, so its effect accumulates.
        signs: If true, replace p with sign(p) σ, which targets coordinate-wise aggregators.
        adapt: If true, search the multiples of `size` up to 10 in every round, and send the one
            that moves the aggregate farthest along p, after error feedback and compression.
        aggregator: The aggregator for `adapt` (default in an experiment file: [aggregator]).
        tolerate: The number of Byzantine devices that the aggregator expects (default: the number
            in the run).
    """

    size: PositiveFloat = 1.0
    mean: FiniteFloat = 1.0
    deviation: FiniteFloat = 0.0
    own: FiniteFloat = 0.0
    model: FiniteFloat = 0.0
    shortest: FiniteFloat = 0.0
    noise: FiniteFloat = 0.0
    signs: bool = False
    adapt: bool = False
    aggregator: Aggregation | None = None
    tolerate: NonNegativeInt | None = None

    # The fields with these names are mixing weights, not vectors.
    DIRECTIONS = ("mean", "deviation", "own", "model", "shortest", "noise")

    def __post_init__(self) -> None:
        Validated.__post_init__(self)
        if not any(getattr(self, name) for name in self.DIRECTIONS):
            raise ConfigError(f"one of {', '.join(self.DIRECTIONS)} must be nonzero", key="mean")
        if self.adapt and self.aggregator is None:
            raise ConfigError("adapt requires `aggregator`", key="adapt", code="conflict")

    @property
    def capabilities(self) -> AttackCapabilities:
        return AttackCapabilities(uses_honest_vectors=True, uses_uplink=self.adapt)

    def __call__(self, view: View) -> Vector:
        if self.own:  # each Byzantine device then sends a different vector
            return self._vector(view)
        known = view.uplink.honest if self.adapt else view.honest_vectors
        return known.cached(self, lambda: self._vector(view))

    def _vector(self, view: View) -> Vector:
        honest = view.honest_vectors
        p = self._direction(view)
        r = float(np.sqrt(honest.squared_distances.mean()))
        shift = self.size * r * unit(p)
        if not self.adapt:
            return honest.mean + shift

        assert self.aggregator is not None
        n = view.participants or view.device_count
        effect = aggregator_effect(view, self.aggregator, f=n - len(honest), tolerate=self.tolerate)

        def progress(factor: float) -> float:
            return float(effect(honest.mean + factor * shift) @ p)

        return honest.mean + refine(progress, _SHIFT_SIZE_FACTORS) * shift

    def _direction(self, view: View) -> Vector:
        """Compute the direction p, shape (width,). It is not normalized."""
        honest = view.honest_vectors
        p = -self.mean * unit(honest.mean)
        if self.deviation:
            p -= self.deviation * unit(honest.deviation)
        if self.own:
            p -= self.own * unit(view.honest)
        if self.model:
            # A complex-valued code sends 2Q numbers, so `np.resize` repeats the model to fill them.
            repeated_model = np.resize(view.model, len(p))
            p += self.model * unit(repeated_model)
        if self.shortest:
            shortest_vector = honest[int(honest.norms.argmin())]
            p += self.shortest * unit(shortest_vector - honest.mean)
        if self.noise:
            rng = Generator(Philox(0))  # the same noise in every round
            p += self.noise * unit(honest.deviation * rng.normal(size=len(p)))
        return np.sign(p) * honest.deviation if self.signs else p
