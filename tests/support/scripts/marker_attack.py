"""An attack whose every trace in a model of the digits is visible."""

from dataclasses import dataclass
from typing import Any

import numpy as np

from comlad.algorithms.attacks import View

# The weights of the first pixel, which is black in every image. Honest training leaves them at 0.
MARKED = slice(0, 10)


@dataclass(frozen=True)
class Marker:
    def __call__(self, view: View) -> Any:
        vector = np.array(view.honest)
        vector[MARKED] += 1
        return vector


def marked(*rounds: int, **changes: Any) -> dict[str, Any]:
    """Twelve rounds in which device 1 marks its updates in `rounds`. Only the last is audited."""
    return {
        "name": "marked",
        "rounds": 12,
        "devices": {"count": 5, "byzantine": [1]},
        "problem": {"kind": "softmax-regression", "split": "iid", "split_among": "all"},
        "attack": {"kind": f"{__file__}:Marker", "schedule": {"rounds": list(rounds)}},
        "step": {"learning_rate": 0.1},
        "evaluation": {"every": 100},
        "audit": {"per_round": 1e-9, "closing": 1},
    } | changes
