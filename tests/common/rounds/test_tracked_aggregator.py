"""Searching attacks know the states that the server's aggregator really has."""

from typing import Any

import numpy as np
import pytest
from support.samples import small
from support.simulated_rounds import simulate

from comlad.algorithms.aggregation import States, states_from_arrays
from comlad.rounds.predicted_uplink import PredictedUplink

ROUNDS = 6
SETTING: dict[str, Any] = {
    "rounds": ROUNDS,
    "devices": {"count": 7, "byzantine": [1, 4]},
    "compressor": {"kind": "identity"},
    "aggregator": {"kind": "history-filter", "before": [{"kind": "arc"}]},
    "attack": {"kind": "oppose"},
}
LATE = {"kind": "oppose", "schedule": {"first": 3}}
CHANGES: dict[str, dict[str, Any]] = {
    "equal vectors": {},
    "different vectors": {"attack": {"kind": "sleeper"}},
    "a late start": {"attack": LATE},
    "a late start with momentum": {"attack": LATE, "estimator": {"kind": "momentum"}},
    "error feedback": {"estimator": {"kind": "ef21"}, "compressor": {"kind": "top-k", "keep": 3}},
    "a shared mask": {"compressor": {"kind": "round-robin", "keep": 4}},
    "a sketch": {
        "problem": {"kind": "linear-regression", "dimension": 5000},
        "step": {"learning_rate": 1e-8},
    },
}


@pytest.mark.parametrize("name", CHANGES)
def test_predicts_the_histories(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    predicted: list[States] = []
    create = PredictedUplink.__init__

    def record(uplink: PredictedUplink, *arguments: Any, **options: Any) -> None:
        create(uplink, *arguments, **options)
        predicted.append(uplink.aggregator_states)

    monkeypatch.setattr(PredictedUplink, "__init__", record)

    states = [state for state, _ in simulate(small(**SETTING | CHANGES[name]))]

    assert len(predicted) == ROUNDS  # the attackers share one prediction
    for state, prediction in zip(states, predicted[1:], strict=False):
        histories = states_from_arrays(state.aggregator_state)
        assert prediction.keys() == histories.keys() == set(range(7))
        # The server adds the rows in a different order.
        for device, history in histories.items():
            np.testing.assert_allclose(prediction[device], history, atol=1e-5)
