"""The validation loss of the models that a round could produce, for the aggregator to compare."""

import math
from collections.abc import Callable
from dataclasses import dataclass, field, replace

import numpy as np

from comlad.algorithms.estimators import Vector
from comlad_server.training.stages.sparse import Columns

# Maps a model, shape (Q,), and its buffers, shape (B,), to the loss on the validation samples.
ValidationLoss = Callable[[Vector, Vector], float]
# Maps an aggregate and its columns (None for all) to the next model; None if it is not finite.
Preview = Callable[[Vector, Columns | None], Vector | None]


@dataclass(frozen=True, eq=False)
class CandidateLoss:
    """The `Context.validation_loss` of one round.

    Args:
        loss: The problem's validation loss.
        preview: Applies the round's server step to an aggregate, without changing any state.
        buffers: The buffers that the next model will have.
        width: The length of an aggregate.
        columns: The coordinates of an aggregate, if the round aggregates only those of a mask.
        results: The losses that this round has computed so far.
    """

    loss: ValidationLoss
    preview: Preview
    buffers: Vector
    width: int
    columns: Columns | None = None
    results: list[float] = field(default_factory=list)

    def __call__(self, aggregate: Vector) -> float:
        aggregate = np.asarray(aggregate)
        if aggregate.shape != (self.width,):
            shapes = f"shape {(self.width,)}, but got {aggregate.shape}"
            raise ValueError(f"validation_loss takes an aggregate of {shapes}")

        model = self.preview(aggregate, self.columns)
        loss = math.nan if model is None else self.loss(model, self.buffers)
        self.results.append(loss if math.isfinite(loss) else math.inf)
        return self.results[-1]

    def restricted_to(self, columns: Columns) -> CandidateLoss:
        """The same loss, for aggregates that have only these coordinates. It shares `results`."""
        return replace(self, columns=columns, width=len(columns))

    @property
    def has_failed(self) -> bool:
        """True if the aggregator has asked for losses, and none of them was finite."""
        return bool(self.results) and min(self.results) == math.inf
