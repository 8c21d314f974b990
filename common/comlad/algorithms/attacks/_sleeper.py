"""An attack on aggregators that keep a history: imitate honest noise, and strike at the end."""

from dataclasses import dataclass

import numpy as np
from numpy.random import Generator, Philox

from comlad.algorithms.attacks._honest_vectors import unit
from comlad.algorithms.attacks._interface import Vector, View
from comlad.algorithms.attacks._max_loss import MaxLoss
from comlad.algorithms.attacks._optimal import aggregator_effect
from comlad.algorithms.estimators import StateVectors
from comlad.config.fields import PositiveInt

# The shifts of a strike, in units of the honest spread ‖σ‖.
_DISTANCES = (0.15, 0.3, 0.5, 0.7, 0.9, 1.15, 1.5, 2.0, 3.0)
# A shift by this multiple of ‖σ‖ in every coordinate saturates a coordinate-wise rule.
_SATURATING = 10.0
# The fractions of their disguise that the attackers may keep during a strike.
_DISGUISE_SHARES = (0.0, 0.5, 1.0)


@dataclass(frozen=True, slots=True, kw_only=True)
class Sleeper(MaxLoss):
    """Build a clean history, and then maximize the loss in the last rounds.

    This attack is comlad's own. At first, each attacker sends the honest mean plus a *disguise*: an
    honest device's deviation with shuffled coordinates. The disguises look like honest noise, but
    cancel each other. In a strike, the attackers add the direction of `max-loss`. They try several
    distances, with and without the disguises, and send the candidate that moves the aggregate
    farthest.

    Attacker knowledge: the data of all subsets, the vectors of all honest devices, the aggregator
    with its f and its state, and the number of rounds.

    Args:
        rounds: The number of rounds in the run (default in an experiment file: `rounds`).
        strikes: The number of harmful rounds at the end.
    """

    rounds: PositiveInt
    strikes: PositiveInt = 3

    @property
    def strike_round(self) -> int:
        """The first round with harmful updates."""
        return max(self.rounds - self.strikes, 0)

    def no_effect(self, devices: int, rounds: int) -> str | None:
        if self.strike_round >= rounds:
            return "the run ends before the first strike; remove attack.rounds"
        return MaxLoss.no_effect(self, devices, rounds)

    def __call__(self, view: View) -> Vector:
        vectors = self.all_vectors(view)
        rank = sum(device < view.device for device in view.uplink.attackers)
        return np.asarray(vectors[rank % len(vectors)])

    def all_vectors(self, view: View) -> Vector:
        """The vectors of the f attackers in order of ID, shape (f, width)."""
        return MaxLoss.__call__(self, view)

    def next_state(self, view: View) -> StateVectors:
        is_striking = view.is_attacking and view.round >= self.strike_round
        return self._state_after(view, is_striking=is_striking)

    def _most_damaging(self, view: View) -> Vector:
        honest = view.honest_vectors
        disguises = _disguises(view, count=max(self.f, 1))
        if view.round < self.strike_round:
            return honest.mean + disguises

        columns = view.uplink.columns
        goal = np.zeros_like(honest.mean, subok=False)
        goal[columns] = unit(np.resize(self._harmful_update(view), len(goal))[columns])
        spread = float(np.linalg.norm(honest.deviation[columns]))
        shifts = [distance * spread * goal for distance in _DISTANCES]
        shifts.append(_SATURATING * spread * np.sign(goal))

        candidates = (
            honest.mean + shift + share * disguises
            for shift in shifts
            for share in _DISGUISE_SHARES
        )
        effect = aggregator_effect(view, self.aggregator, f=self.f, tolerate=self.tolerate)
        return max(candidates, key=lambda vectors: float(effect(vectors) @ goal))


def _disguises(view: View, count: int) -> Vector:
    """Deviations of about the honest size that sum to zero, shape (count, width)."""
    honest = view.honest_vectors
    columns = view.uplink.columns
    deviations = honest.vectors[np.arange(count) % len(honest)] - honest.mean

    # The same shuffle in every round lets the disguises add up as the honest deviations do.
    shuffled = Generator(Philox(0)).permutation(deviations[:, columns], axis=1)
    disguises: Vector = np.zeros_like(deviations)
    disguises[:, columns] = shuffled - shuffled.mean(axis=0)
    return disguises
