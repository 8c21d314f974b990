"""Vectors weighted by the numbers of samples that devices claim."""

from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from samples import close_with, dense_payload, first_plan, fresh_rng, sparse_payload, uncompressed

from comlad.compression import Payload
from comlad.experiment import Prepared
from comlad.rounds import ServerState, initial_state
from comlad.rounds._weights import sample_weights


@pytest.mark.parametrize(
    ("samples", "weights"),
    [
        ((10, 10, 10), (1, 1, 1)),
        ((10, 20, 30), (0.5, 1, 1.5)),
        ((10, 20, 30, 40), (0.4, 0.8, 1.2, 1.6)),
        ((10, 20, 10**12), (0.5, 1, 4)),
        ((1, 1000, 1000), (0.001, 1, 1)),
    ],
)
def test_relate_to_the_median_and_are_at_most_four(
    samples: tuple[int, ...], weights: tuple[float, ...]
) -> None:
    devices = range(len(samples))

    result = sample_weights(dict(enumerate(samples)), devices, np.dtype(np.float64))

    assert result.tolist() == [[weight] for weight in weights]


def test_relate_to_the_devices_whose_vectors_are_aggregated() -> None:
    samples = {0: 10, 2: 30, 3: 10**12, 4: 50}

    result = sample_weights(samples, (0, 2, 4), np.dtype(np.float32))

    assert result.tolist() == np.array([[10 / 30], [1], [50 / 30]], np.float32).tolist()


def close(
    prepared: Prepared, payloads: dict[int, Payload], samples: tuple[int, ...] = ()
) -> ServerState:
    plan, before = first_plan(prepared), initial_state(prepared)
    by_device = dict(enumerate(samples)) or None
    return close_with(prepared, plan, before, payloads, samples=by_device)[0]


def mean(**changes: Any) -> Prepared:
    return uncompressed(
        "devices.byzantine=0", "step.learning_rate=1.0", aggregator={"kind": "mean"}, **changes
    )


def test_multiply_the_vectors_before_the_rule() -> None:
    payloads: dict[int, Payload] = {
        device: dense_payload(np.full(6, 2.0**device)) for device in range(3)
    }

    state = close(mean(), payloads, (10, 20, 10**9, 1, 1))

    assert state.model.tolist() == [-(0.5 * 1 + 1 * 2 + 4 * 4) / 3] * 6
    assert payloads[0].values.tolist() == [1.0] * 6


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
def test_give_sparse_and_dense_payloads_the_same_bits(dtype: type[np.floating[Any]]) -> None:
    size, kept, samples = 2000, 100, (3, 7, 11, 10**12, 13)
    prepared = mean(
        problem={"kind": "quadratic", "dimension": size}, compressor={"kind": "top-k", "keep": kept}
    )
    if dtype is np.float32:  # as of a neural network
        prepared.__dict__["dtype"] = np.dtype(dtype)
    sparse: dict[int, Payload] = {
        device: sparse_payload(
            size,
            np.sort(fresh_rng(device).choice(size, kept, replace=False)),
            fresh_rng(device).normal(0, 1, kept).astype(np.float32),
        )
        for device in range(5)
    }
    as_matrix = replace(prepared)
    vars(as_matrix).update(sparse_rule=None, dtype=prepared.dtype)

    model = close(prepared, sparse, samples).model

    assert model.tobytes() == close(as_matrix, sparse, samples).model.tobytes()
    assert model.tobytes() != close(as_matrix, sparse).model.tobytes()


def test_leave_the_estimator_states_as_the_devices_have_them() -> None:
    prepared = mean(estimator={"kind": "ef21"})
    payloads: dict[int, Payload] = {
        device: dense_payload(np.full(6, 2.0**device)) for device in range(5)
    }

    equal, weighted = close(prepared, payloads), close(prepared, payloads, (1, 2, 3, 4, 50))

    assert weighted.last_accepted == equal.last_accepted != {}
    for device, state in equal.estimator_states.items():
        assert weighted.estimator_states[device]["estimate"].tolist() == state["estimate"].tolist()
    assert weighted.model.tolist() != equal.model.tolist()
