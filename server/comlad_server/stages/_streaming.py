"""The server optimizer stage of `streaming-sgd`, which steps one fragment at a time."""

from dataclasses import dataclass

import numpy as np

from comlad.algorithms.estimators import Vector
from comlad.algorithms.optimizers import StepState
from comlad.arrays.memory import patched
from comlad_server.stages._aggregator import Skipped
from comlad_server.stages._server_optimizer import ServerOptimizer, Stepped
from comlad_server.stages._sparse import Columns


@dataclass(frozen=True, slots=True)
class StreamingOptimizer(ServerOptimizer):
    """Applies the step, and advances its state, only in the coordinates that devices have sent."""

    @property
    def accepts_columns(self) -> bool:
        return True

    def __call__(
        self,
        model: Vector,
        aggregate: Vector,
        columns: Columns | None,
        *,
        round: int,
        state: StepState,
        may_overwrite: bool,
    ) -> Stepped | Skipped:
        assert columns is not None  # the compatibility table requires a cyclic mask
        fragment_state = {name: vector[columns] for name, vector in state.items()}
        stepped = ServerOptimizer.__call__(
            self,
            model,
            aggregate,
            columns,
            round=round,
            state=fragment_state,
            may_overwrite=may_overwrite,
        )
        if isinstance(stepped, Skipped):
            return stepped

        new_state = {}
        for name, values in stepped.state.items():
            earlier = state[name] if name in state else np.zeros_like(model)
            new_state[name] = patched(earlier, columns, values)
        return stepped._replace(state=new_state)
