from dataclasses import dataclass

import numpy as np

from comlad.algorithms.optimizers import Optimizer


@dataclass(frozen=True)
class LocalSignum(Optimizer):
    moment_names = ("momentum",)

    def update(self, step):
        (momentum,) = step.moments
        momentum[:] = 0.9 * momentum + 0.1 * step.gradient
        step.model[:] -= step.rate * (np.sign(momentum) + self.weight_decay * step.model)
