"""A sparsification mask that all devices share."""

from typing import Any

import numpy as np
import pytest
from support.expected_errors import raises
from support.samples import (
    close_with,
    dense,
    draws,
    first_plan,
    initial_state,
    payloads_for,
    small,
    with_dense_aggregator,
)
from support.simulated_rounds import simulate

COMMON: dict[str, Any] = {
    "kind": "random-sparsification",
    "keep": 3,
    "index": "common",
    "dtype": "float64",
}


def test_is_the_same_for_all_devices_of_a_round() -> None:
    prepared = small(compressor=COMMON)

    sent = payloads_for(prepared, first_plan(prepared))

    assert not any(payload.index_bytes for payload in sent)
    kept = {tuple(np.flatnonzero(dense(payload)).tolist()) for payload in sent}
    assert len(kept) == 1


@pytest.mark.parametrize(
    ("values", "load", "compressor"),
    [
        ("real", 5, COMMON),
        ("complex", 5, COMMON | {"keep": 6, "parts": 2}),
        ("complex", 6, COMMON | {"keep": 6, "parts": 2}),  # this load has no real form
        ("complex", 6, COMMON | {"keep": 0.5, "parts": 2}),
    ],
)
def test_lets_draco_decode_the_masked_mean(
    values: str, load: int, compressor: dict[str, Any]
) -> None:
    """DRACO's decoder is linear: it returns C of the mean of all gradients."""
    prepared = small(
        "devices.count=9",
        "devices.byzantine=2",
        coding={"kind": "draco-cyclic", "load": load, "values": values},
        compressor=compressor,
        step={"learning_rate": 1.0},
    )
    state = initial_state(prepared)
    plan = first_plan(prepared)
    payloads = dict(enumerate(payloads_for(prepared, plan)))

    after, outcome = close_with(prepared, plan, state, payloads)

    mean = prepared.objective.gradients(state.model, np.arange(9)).mean(axis=0)
    own = small(compressor=COMMON).experiment.compressor
    expected = dense(own.compress(mean, draws(mask_key=plan.common_mask_key)))
    assert not outcome.decode_failed
    assert len(outcome.suspects) == 2
    assert -after.model == pytest.approx(expected, rel=1e-12)
    assert np.count_nonzero(after.model) == 3


@pytest.mark.parametrize(("values", "parts"), [("complex", 1), ("real", 2)])
def test_must_keep_both_parts_of_a_complex_number(values: str, parts: int) -> None:
    coding = {"kind": "draco-cyclic", "load": 3, "values": values}

    with raises("conflict", "compressor.parts"):
        small(coding=coding, compressor=COMMON | {"keep": 4, "parts": parts})


ROUND_ROBIN = [{"kind": "round-robin", "keep": 0.08}, {"kind": "chunk-quantization"}]
TOP_K = [{"kind": "top-k", "keep": 0.08, "chunk": 64}, {"kind": "chunk-quantization"}]
MIXED = {"kind": "trimmed-mean", "before": [{"kind": "nnm"}]}
CLIPPED = {"kind": "mean-of-senders", "before": [{"kind": "clipping", "limit": "median"}]}


@pytest.mark.parametrize(
    ("compressor", "rule", "momentum"),
    [
        (ROUND_ROBIN, MIXED, 0),
        (ROUND_ROBIN, {"kind": "geometric-median"}, 0.5),
        (TOP_K, CLIPPED, 0.5),
    ],
)
def test_aggregating_the_sent_values_equals_aggregating_the_matrix(
    compressor: Any, rule: Any, momentum: float
) -> None:
    lean = small(
        f"step.momentum={momentum}",
        problem={"kind": "quadratic", "dimension": 300},
        estimator={"kind": "ef14"},
        compressor=compressor,
        aggregator=rule,
    )
    whole = with_dense_aggregator(lean)

    (*_, (state, _)) = simulate(lean)
    (*_, (expected, _)) = simulate(whole)

    assert state.model.any()
    assert state.model == pytest.approx(expected.model, rel=1e-5)
    assert state.last_accepted == dict.fromkeys(range(5), (3, 0))
