"""Attacks in which all Byzantine devices copy the same honest device."""

from dataclasses import dataclass

import numpy as np

from comlad.attacks._honest_vectors import HonestVectors, unit
from comlad.attacks._protocol import Vector, View
from comlad.config import PositiveInt, Validated
from comlad.estimators import StateVectors


@dataclass(frozen=True, slots=True)
class Mimic(Validated):
    """Mimic: all Byzantine devices copy one honest device, which over-weights that device's data.

    Karimireddy, He and Jaggi, "Byzantine-Robust Learning on Heterogeneous Datasets via Bucketing",
    ICLR 2022, Section 3.2. The attackers copy the vector c_j with the largest ⟨z, c_j⟩, where z is
    the direction in which the honest vectors vary most. Warmup round t = 0, 1, … sets
    µ ← (t µ + M)/(t + 1) and z ← t z + v/‖v‖, and then normalizes z. Here M is the honest mean and
    v = Σ_j (c_j − µ)⟨c_j − µ, z⟩. Initially, z = c_j − M for the c_j farthest from M.

    After the warmup, the paper always copies the same device. We choose again in every round,
    because a device's data changes between rounds unless tasks are fixed.

    Attacker knowledge: the vectors of all honest devices.

    Args:
        warmup: The number of rounds in which z is learned.
    """

    warmup: PositiveInt = 100

    uses_honest_vectors = True

    def __call__(self, view: View) -> Vector:
        z = self.next_state(view)["direction"]
        honest = view.honest_vectors
        return honest[honest.cached((self, "row", id(z)), lambda: honest.project(z).argmax())]

    def next_state(self, view: View) -> StateVectors:
        # Keyed by identity, because all Byzantine devices of a process share one state.
        key = (self, "state", id(view.state.get("direction")))
        return view.honest_vectors.cached(key, lambda: self._learn(view.honest_vectors, view.state))

    def _learn(self, honest: HonestVectors, state: StateVectors) -> StateVectors:
        rounds = int(state["rounds"][0]) if state else 0
        if rounds >= self.warmup:
            return state
        if rounds == 0:
            mean = honest.mean
            z = honest[int(honest.squared_distances.argmax())] - mean
        else:
            mean, z = (rounds * state["mean"] + honest.mean) / (rounds + 1), state["direction"]
        # c_j − µ = (c_j − M) + shift, and the sum of c_j − M is zero.
        v, shift = honest.combine(honest.project(z)), honest.mean - mean
        v += len(honest) * (shift @ z) * shift
        z = unit(rounds * z + unit(v))
        return {"direction": z, "mean": mean, "rounds": np.array([rounds + 1.0])}


@dataclass(frozen=True, slots=True)
class Oldest:
    """A copy of the stalest honest update in the server's cache, which amplifies its staleness.

    The attack needs [devices] max_staleness and the in-process engine. Otherwise all honest vectors
    that it sees are fresh, and it copies the one with the lowest device id.

    Attacker knowledge: the cached updates of all honest devices, and their staleness.
    """

    uses_honest_vectors = True

    def __call__(self, view: View) -> Vector:
        return view.honest_vectors[int(np.argmax(view.honest_vectors.staleness or 0))]
