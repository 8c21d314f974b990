"""`streaming-sgd` advances the model and the momentum only in the round's fragment."""

import numpy as np

from comlad.algorithms.optimizers import StepState, StreamingSgd
from comlad.arrays.patches import built
from comlad_server.training.stages.aggregator import Skipped
from comlad_server.training.stages.optimizer import StreamingOptimizer


def test_the_other_fragments_keep_their_values_and_their_momentum() -> None:
    optimizer = StreamingOptimizer(StreamingSgd(learning_rate=1.0, momentum=0.5))
    model = np.zeros(2)
    state: StepState = {}
    models = []
    for round, gradient in enumerate([4.0, 8.0, 1.0]):
        columns = np.array([round % 2])
        stepped = optimizer(
            model, np.array([gradient]), columns, round=round, state=state, may_overwrite=False
        )
        assert not isinstance(stepped, Skipped)
        model = built(stepped.model)
        state = stepped.state
        models.append(model.tolist())

    assert models == [[-4, 0], [-4, -8], [-7, -8]]
    assert state["momentum"].tolist() == [3, 8]
