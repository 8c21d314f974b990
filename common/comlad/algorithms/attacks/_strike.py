"""An attack that earns the server's trust, and then does the most damage in a single step."""

from dataclasses import dataclass

import numpy as np

from comlad.algorithms.attacks._gradients import mean_gradient
from comlad.algorithms.attacks._honest_vectors import unit
from comlad.algorithms.attacks._interface import Vector, View
from comlad.algorithms.attacks._optimal import Oppose, aggregator_effect
from comlad.algorithms.estimators import StateVectors
from comlad.config.fields import NonNegativeInt

# The state: the previous round's model, and its clipped vectors with that of the attackers last.
_MODEL = "model"
_ROWS = "rows"
_HELPFUL_ROUNDS = 15
_ITERATIONS = 5
# The least-squares fit ignores directions in which the vectors hardly differ.
_FIT_CUTOFF = 1e-4


@dataclass(frozen=True, slots=True, kw_only=True)
class Strike(Oppose):
    """Help the training, and then maximize the loss when no time is left to repair the model.

    This attack is comlad's own. In the 15 rounds before the strike, the attackers send updates that
    lower the loss more than most honest ones, so a defense that keeps scores gives them more
    weight. They infer each device's weight from the server's previous step. In the strike, they
    search for the update that gives the next model the highest loss. In all earlier rounds, they
    send the honest mean.

    Attacker knowledge: the data of all subsets, the vectors of all honest devices, the aggregator
    and its f.

    Args:
        strike_round: The first round with harmful updates (default in an experiment file: the last
            round).
    """

    strike_round: NonNegativeInt

    def no_effect(self, devices: int, rounds: int) -> str | None:
        if self.strike_round >= rounds:
            return f"the run ends before strike_round = {self.strike_round}; set it below rounds"
        return Oppose.no_effect(self, devices, rounds)

    def __call__(self, view: View) -> Vector:
        if self._is_waiting(view):
            return np.asarray(view.honest_vectors.mean)
        return Oppose.__call__(self, view)

    def next_state(self, view: View) -> StateVectors:
        if self._is_waiting(view):
            return {}
        sent = self(view)

        def compute() -> StateVectors:
            rows = _clipped(view, np.vstack([view.honest_vectors.vectors, sent]))
            return {_MODEL: view.model.copy(), _ROWS: rows}

        return view.honest_vectors.cached((self, id(sent)), compute)

    def _is_waiting(self, view: View) -> bool:
        return view.round < self.strike_round - _HELPFUL_ROUNDS

    def _most_damaging(self, view: View) -> Vector:
        forecast = _Forecast(view, self.batch_size)
        if view.round < self.strike_round:
            return np.resize(forecast.helpful_update(), len(view.honest))

        # Clipping accepts the harmful update itself, but most rules need it to be disguised.
        harmful = np.resize(forecast.harmful_update(), len(view.honest))
        candidates = [2 * harmful, self.farthest_along(view, harmful, also_signs=True)]
        effect = aggregator_effect(view, self.aggregator, f=self.f, tolerate=self.tolerate)
        return max(candidates, key=lambda vector: float(effect(vector) @ harmful))


class _Forecast:
    """Predicts the next model, assuming that the server's step is linear in the clipped vectors."""

    def __init__(self, view: View, batch_size: int) -> None:
        self._view = view
        self._batch_size = batch_size
        self._radius = clipping_radius(view)
        self._honest = _clipped(view, view.honest_vectors.vectors)

        coefficients = _step_coefficients(view)
        self._own_coefficient = coefficients[-1]
        self._model_without_attackers = view.model - coefficients[:-1] @ self._honest

    def helpful_update(self) -> Vector:
        """An update that lowers the loss one standard deviation more than the median honest one."""
        update: Vector = self._honest.mean(axis=0)
        for iteration in range(_ITERATIONS):
            uphill = self._uphill_after(update)
            gains = self._honest @ uphill
            length = np.clip(np.median(gains) + gains.std(), -self._radius, self._radius)
            update += 2 / (iteration + 2) * (length * uphill - update)  # a Frank-Wolfe step
        return update

    def harmful_update(self) -> Vector:
        """An update within the clipping radius that locally maximizes the loss."""
        update: Vector = self._honest.mean(axis=0)
        for _ in range(_ITERATIONS):
            update = -self._radius * self._uphill_after(update)
        return update

    def _uphill_after(self, update: Vector) -> Vector:
        """The direction of the gradient at the next model, if the attackers send this update."""
        model = self._model_without_attackers - self._own_coefficient * update
        return unit(mean_gradient(self._view, model, self._batch_size))


def _step_coefficients(view: View) -> Vector:
    """Fit the previous step as a sum of the H honest vectors and the attackers', shape (H + 1,)."""
    count = len(view.honest_vectors) + 1
    rows = view.state.get(_ROWS)
    if rows is None or not np.isfinite(rows).all():
        return np.zeros(count, view.model.dtype)

    step = view.state[_MODEL] - view.model
    coefficients = np.linalg.lstsq(rows.T, step, rcond=_FIT_CUTOFF)[0].clip(min=0)
    if len(coefficients) != count:  # different devices take part in this round
        return np.full(count, coefficients.sum() / count)
    return np.asarray(coefficients)


def clipping_radius(view: View) -> float:
    """The median norm of all vectors, if those of the attackers are the longest."""
    norms = np.sort(view.honest_vectors.norms)
    middle = (view.participants or view.device_count) // 2
    return float(norms[min(middle, len(norms) - 1)])


def _clipped(view: View, vectors: Vector) -> Vector:
    """Clip each row to the radius, and drop the imaginary parts of a complex-valued code."""
    radius = clipping_radius(view)
    rows = vectors[:, : len(view.model)]
    return np.array([unit(row) * min(float(np.linalg.norm(row)), radius) for row in rows])
