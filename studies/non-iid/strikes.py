"""Built-in attacks that need gradients, adapted to training scripts, and an attack on the veto.

The attackers know the honest sites' training data, but never see the server's samples. With only
their own 400 samples, they would overfit, and lose their weight before the strike.
"""

from dataclasses import dataclass, replace
from itertools import product

import numpy as np
from disguised import Attacker
from networks import cross_entropy
from tasks import Samples
from train import CLAIMED_SAMPLES

from comlad.algorithms import attacks
from comlad.algorithms.aggregation import Context
from comlad.algorithms.aggregation._weighting import _default_cap, _weight_limit
from comlad.algorithms.attacks._honest_vectors import unit
from comlad.algorithms.attacks._strike import _clipped, _Forecast, _step_coefficients

# The fractions of the way from the helpful update to a harmful update.
STRENGTHS = (0.25, 0.5, 1.0)
# The number of honest sites that the attackers try to frame or cancel.
VICTIMS = 4
SURROGATE_SAMPLES = 500


@dataclass(frozen=True, kw_only=True)
class Strike(attacks.Strike):
    """The built-in `strike`, except that it helps from the first round."""

    capabilities = attacks.AttackCapabilities(uses_honest_vectors=True, uses_gradients=False)

    def _is_waiting(self, view):
        return False  # sending the honest mean loses weight

    def _most_damaging(self, view):
        return super()._most_damaging(_with_surrogate(view))


@dataclass(frozen=True, kw_only=True)
class SimulatedStrike(Strike):
    """A strike that simulates the rule and its veto, with a surrogate validation set.

    The attackers send the candidate that leaves the highest loss after the simulated veto:

    - A weaker strike, which may rank behind an honest update.
    - Framing: they exaggerate an honest site's update, so that the veto drops that site.
    - Canceling: they negate an honest site's update, so that the other sites overshoot.
    - Masking: they add opposite vectors to their updates, so that dropping one attacker does harm.
    """

    def __call__(self, view):
        if view.round < self.strike_round:
            return super().__call__(view)
        return self._updates(view)[view.device % self.f]

    def next_state(self, view):
        if view.round < self.strike_round:
            return super().next_state(view)
        rows = np.vstack([view.honest_vectors.vectors, self._updates(view).mean(axis=0)])
        return {"model": view.model.copy(), "rows": _clipped(view, rows)}

    def _updates(self, view):
        """One update per attacker, shape (f, Q)."""
        return view.honest_vectors.cached((self, "updates"), lambda: self._search(view))

    def _search(self, view):
        context = self._estimated_context(view)

        def loss_after(updates):
            vectors = np.vstack([view.honest_vectors.vectors, updates])
            aggregate, _ = self.aggregator.with_states(vectors, context)
            return context.validation_loss(aggregate)

        return max(self._candidates(view), key=loss_after)

    def _candidates(self, view):
        forecast = _Forecast(_with_surrogate(view), self.batch_size)
        helpful = forecast.helpful_update()
        harmful = forecast.harmful_update()
        radius = np.linalg.norm(harmful)
        heaviest = np.argsort(-_step_coefficients(view)[:-1])[:VICTIMS]
        victims = [radius * unit(view.honest_vectors.vectors[site]) for site in heaviest]

        goals = [harmful, *victims, *np.negative(victims)]
        for goal, strength in product(goals, STRENGTHS):
            yield np.tile(helpful + strength * (goal - helpful), (self.f, 1))
        if self.f > 1:
            signs = np.resize([1, -1], (self.f, 1))
            for goal, mask in product(goals, victims):
                yield (goal + signs * mask) / np.sqrt(2)

    def _estimated_context(self, view):
        """The server's context, with scores that explain its previous step."""
        surrogate = _Surrogate(view)
        counts = [len(site.labels) for site in surrogate.sites] + [CLAIMED_SAMPLES] * self.f
        weights = np.minimum(counts, _weight_limit(counts, _default_cap(self.f, len(counts))))

        *honest_shares, own_share = _step_coefficients(view)
        shares = np.array(honest_shares + [own_share / self.f] * self.f)
        scores = np.log(np.maximum(shares, 1e-3) / weights)
        return Context(
            f=int(weights[-self.f :].sum()),
            generator=view.rng,
            devices=tuple(range(len(weights))),
            weights=weights,
            states=dict(enumerate(scores - np.median(scores))),
            validation_loss=surrogate.loss_after,
        )


@dataclass(frozen=True)
class DisguisedDeadUnits(attacks.DisguisedDeadUnits):
    """The built-in `disguised-dead-units`."""

    capabilities = Strike.capabilities

    def _most_damaging(self, view):
        return super()._most_damaging(_with_surrogate(view))


@dataclass(frozen=True, kw_only=True)
class MaxLoss(attacks.MaxLoss):
    """The built-in `max-loss`."""

    capabilities = Strike.capabilities

    def _harmful_update(self, view):
        return super()._harmful_update(_with_surrogate(view))


class _Surrogate(Attacker):
    """The loss on fresh training samples, in place of the objective of a built-in problem."""

    def __init__(self, view):
        super().__init__(view)
        self.sites = self.data.sites[: self.data.honest_count]
        pool = Samples(*map(np.concatenate, zip(*self.sites, strict=True)))
        rng = np.random.default_rng(view.round)
        self._samples = pool.at(rng.choice(len(pool.labels), SURROGATE_SAMPLES, replace=False))

    def gradients(self, model, subsets):
        return self._flat(self._network(model).gradient(*self._samples))[None]

    def loss_after(self, aggregate):
        features, labels = self._samples
        network = self._network(self.view.model - aggregate.astype(np.float32))
        return cross_entropy(network.logits(features), labels)


def _with_surrogate(view):
    surrogate = _Surrogate(view)
    return replace(view, load_objective=lambda: surrogate)
