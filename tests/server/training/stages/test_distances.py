"""The distances of the devices' vectors from the aggregate."""

from typing import Any

import numpy as np
import pytest
from support.samples import (
    FLOAT64,
    close_with,
    dense,
    dense_payload,
    first_plan,
    fresh_rng,
    initial_state,
    payloads_for,
    sparse_payload,
    uncompressed,
)

from comlad.algorithms.aggregation import squared_distances_to
from comlad.algorithms.compression import Payload
from comlad.rounds.plan import ServerState
from comlad_server.setup.prepared import PreparedRun
from comlad_server.training.round import RoundOutcome
from comlad_server.training.stages import sparse

pytestmark = pytest.mark.central


def close(prepared: PreparedRun, payloads: dict[int, Payload]) -> RoundOutcome:
    state = initial_state(prepared)
    return close_with(prepared, first_plan(prepared), state, payloads, measure=True)[1]


def with_vectors(*vectors: list[float]) -> dict[int, Payload]:
    return {device: dense_payload(np.array(vector)) for device, vector in enumerate(vectors)}


def test_are_measured_from_the_aggregate() -> None:
    prepared = uncompressed("devices.count=3", "devices.byzantine=1", aggregator={"kind": "median"})
    vectors = [0.0] * 6, [3.0, 4, 0, 0, 0, 0], [0.0] * 6

    assert close(prepared, with_vectors(*vectors)).distances == {0: 0, 1: 5, 2: 0}


def test_are_measured_only_on_request() -> None:
    prepared = uncompressed(aggregator={"kind": "mean"})
    payloads = dict(enumerate(payloads_for(prepared, first_plan(prepared))))
    state = initial_state(prepared)
    plan = first_plan(prepared)

    assert close_with(prepared, plan, state, payloads)[1].distances == {}
    assert close(prepared, payloads).distances.keys() == set(range(5))


def test_belong_to_the_devices_with_an_accepted_reply() -> None:
    prepared = uncompressed("devices.tolerate=0", aggregator={"kind": "mean"})
    payloads: dict[int, Payload] = {
        4: dense_payload(np.full(6, 2.0)),
        1: dense_payload(np.zeros(6)),
    }

    assert close(prepared, payloads).distances == pytest.approx({1: 6**0.5, 4: 6**0.5})


def test_use_the_estimates_if_devices_send_changes() -> None:
    prepared = uncompressed(
        estimator={"kind": "ef21"}, compressor=FLOAT64, aggregator={"kind": "mean"}
    )
    state = ServerState(1, np.zeros(6), {3: {"estimate": np.full(6, 10.0)}})
    changes: dict[int, Payload] = {device: dense_payload(np.zeros(6)) for device in range(5)}

    _, outcome = close_with(prepared, first_plan(prepared), state, changes, measure=True)

    assert max(outcome.distances, key=outcome.distances.__getitem__) == 3


@pytest.mark.parametrize("count", [5, 0])
def test_are_absent_if_the_code_is_decoded_or_the_round_skipped(count: int) -> None:
    coding = {"kind": "draco-cyclic", "load": 3}
    prepared = uncompressed("devices.byzantine=1", coding=coding, compressor=FLOAT64)
    payloads = dict(enumerate(payloads_for(prepared, first_plan(prepared))[:count]))

    outcome = close(prepared, payloads)

    assert (outcome.skipped is None) == (count == 5)
    assert outcome.distances == {}


@pytest.mark.parametrize("width", [100, 40_000])  # computed at once, and in blocks
def test_are_accurate_for_vectors_near_the_aggregate(width: int) -> None:
    aggregate = fresh_rng().normal(1e6, 1, width)
    step = 2.0**-20  # changes no other digit of numbers around 1e6
    vectors = np.array([aggregate, aggregate, aggregate])
    vectors[1, :16] += step
    vectors[2] *= -1

    distances = np.sqrt(squared_distances_to(vectors, aggregate))

    assert distances[0] == 0
    assert distances[1] == pytest.approx(4 * step, rel=1e-3)
    assert distances[2] == pytest.approx(2 * np.linalg.norm(aggregate), rel=1e-12)


@pytest.mark.long
@pytest.mark.parametrize("dtype", [np.float32, np.float64])
def test_are_equal_for_sparse_and_dense_vectors(dtype: type[np.floating[Any]]) -> None:
    rng = fresh_rng()
    width = 1000
    aggregate = rng.normal(size=width) * (rng.random(width) < 0.3)
    payloads = []
    for device in range(4):
        indices = np.sort(rng.choice(width, 50 * device, replace=False))
        payloads.append(sparse_payload(width, indices, rng.normal(size=len(indices)).astype(dtype)))
    (everywhere,) = np.nonzero(aggregate)
    payloads.append(sparse_payload(width, everywhere, aggregate[everywhere]))

    vectors = [sparse.SparseVector(np.asarray(each.indices), each.values) for each in payloads]
    distances = sparse.distances(vectors, aggregate)

    expected = [np.linalg.norm(dense(payload, width) - aggregate) for payload in payloads]
    # The last distance is 0, and comes from sums of about 300 squares that cancel.
    rounding = float(300 * np.finfo(float).eps * (aggregate @ aggregate))
    assert np.square(distances) == pytest.approx(np.square(expected), rel=1e-12, abs=rounding)
