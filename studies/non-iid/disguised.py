"""The attacks that the study designs against its rules."""

from dataclasses import dataclass

import numpy as np
from networks import CLASSES
from tasks import TASKS, current_run, federation, network_with

from comlad.algorithms.attacks import AttackCapabilities

# The norm of the attack, relative to the median honest norm.
NORM_FACTOR = 1.5


@dataclass(frozen=True)
class Disguised:
    """A harmful direction, plus a useful direction that is orthogonal to it and hides it.

    The attackers see the updates of the honest sites, and have samples of all classes. They do not
    see the server's samples or the trusted site's update, unless `cover` is "leaked".

    Args:
        harm: "reverse" negates the honest mean, "undo" leads back to the initial model, and "swap"
            is the gradient with swapped classes.
        cover: "gradient" is the gradient of the attackers' samples at the next honest model, and
            "training" is an update from these samples. "leaked" is an update from the server's
            samples. "none" sends only the harmful direction.
        share: The cosine between the attack and its cover. For "gradient", it is added to the
            component of the honest mean along the cover.
    """

    harm: str
    cover: str = "none"
    share: float = 0.0

    capabilities = AttackCapabilities(uses_honest_vectors=True)

    def __call__(self, view):
        return view.honest_vectors.cached(self, lambda: self._vector(view))

    def _vector(self, view):
        attacker = Attacker(view)
        norm = NORM_FACTOR * np.median(np.linalg.norm(attacker.honest, axis=1))
        harm = self._harm(attacker)
        if self.cover == "none":
            return norm * _unit(harm)

        cosine = self.share
        if self.cover == "gradient":
            cover = _unit(attacker.gradient(attacker.data.attacker.labels))
            cosine = min(cosine + max(attacker.mean @ cover / norm, 0), 1)
        else:
            samples = attacker.data.server if self.cover == "leaked" else attacker.data.attacker
            cover = _unit(attacker.update(samples))
        orthogonal_harm = _unit(harm - (harm @ cover) * cover)
        return norm * (cosine * cover + np.sqrt(1 - cosine**2) * orthogonal_harm)

    def _harm(self, attacker):
        if self.harm == "reverse":
            return -attacker.mean
        if self.harm == "undo":
            return attacker.view.model - attacker.view.objective.initial(attacker.view.rng)
        return attacker.gradient(CLASSES - 1 - attacker.data.attacker.labels)


class Attacker:
    """The knowledge of the attackers in one round."""

    def __init__(self, view):
        self.view = view
        self.settings = current_run()
        self.data = federation(self.settings.task, self.settings.scenario, self.settings.seed)
        self.honest = view.honest_vectors.vectors[: self.data.honest_count]  # not the trusted site
        self.mean = self.honest.mean(axis=0)

    def gradient(self, labels):
        network = self._network(self.view.model - self.mean)
        return self._flat(network.gradient(self.data.attacker.features, labels))

    def update(self, samples):
        network = self._network(self.view.model.copy())
        TASKS[self.settings.task].train(network, samples, self.view.rng)
        return self.view.model - self._flat(network.arrays())

    def _network(self, model):
        return network_with(self.settings.task, self.view.objective.named_arrays(model))

    def _flat(self, arrays):
        names = self.view.objective.layout.parameters
        return np.concatenate([arrays[name].ravel() for name in names])


def _unit(vector):
    return vector / (np.linalg.norm(vector) or 1)
