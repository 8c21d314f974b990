"""A sparsification mask that all devices share."""

from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from samples import close_with, config_error, dense, draws, first_plan, payloads_for, small, tables

from comlad.engine import initial_state
from comlad.session import simulate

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
        ("complex", 6, COMMON | {"keep": 6, "parts": 2}),  # no real form of this one
        ("complex", 6, COMMON | {"keep": 0.5, "parts": 2}),
    ],
)
def test_lets_draco_decode_the_mean_under_it(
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
    state, plan = initial_state(prepared), first_plan(prepared)
    payloads = dict(enumerate(payloads_for(prepared, plan)))

    after, outcome = close_with(prepared, plan, state, payloads)

    mean = prepared.objective.gradients(state.model, np.arange(9)).mean(axis=0)
    own = small(compressor=COMMON).experiment.compressor
    expected = dense(own.compress(mean, draws(mask_key=plan.common_mask_key)))
    assert not outcome.decode_failed
    assert len(outcome.suspects) == 2
    assert -after.model == pytest.approx(expected, rel=1e-12)
    assert np.count_nonzero(after.model) == 3


@pytest.mark.parametrize(
    ("values", "parts", "requirement"), [("complex", 1, "must be 2: "), ("real", 2, "must be 1: ")]
)
def test_must_keep_both_parts_of_a_complex_number(
    values: str, parts: int, requirement: str
) -> None:
    message = config_error(
        tables(
            "devices.byzantine=1",
            coding={"kind": "draco-cyclic", "load": 3, "values": values},
            compressor=COMMON | {"keep": 4, "parts": parts},
        )
    )

    assert message.startswith(
        f"[compressor] parts = {parts}: {requirement}of a complex number both "
    )


TURNS = [{"kind": "round-robin", "keep": 0.08}, {"kind": "chunk-quantization"}]
TOP_K = [{"kind": "top-k", "keep": 0.08, "chunk": 64}, {"kind": "chunk-quantization"}]
MIXED = {"kind": "trimmed-mean", "before": [{"kind": "nnm"}]}
CLIPPED = {"kind": "mean-of-senders", "before": [{"kind": "clipping", "limit": "median"}]}


@pytest.mark.parametrize("momentum", [0, 0.5])
@pytest.mark.parametrize(
    ("compressor", "rule"),
    [(TURNS, MIXED), (TURNS, {"kind": "geometric-median"}), (TOP_K, CLIPPED)],
)
def test_rule_on_the_sent_values_gives_the_model_of_the_whole_matrix(
    compressor: Any, rule: Any, momentum: float
) -> None:
    lean = small(
        f"step.momentum={momentum}",
        problem={"kind": "quadratic", "dimension": 300},
        estimator={"kind": "ef14"},
        compressor=compressor,
        aggregator=rule,
    )
    whole = replace(lean)
    vars(whole).update(aggregates_mask=False, sparse_rule=None)

    (*_, (state, _)), (*_, (expected, _)) = simulate(lean), simulate(whole)

    assert lean.aggregates_mask or lean.sparse_rule is not None
    assert state.model.any()
    assert state.model == pytest.approx(expected.model, rel=1e-5)
    assert state.last_accepted == dict.fromkeys(range(5), (3, 0))
