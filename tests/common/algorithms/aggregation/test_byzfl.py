"""The rules that hints suggest, against results of byzfl 0.0.11 (support.tools.byzfl_values)."""

import json
from typing import Any

import numpy as np
import pytest
from numpy.random import Generator
from numpy.typing import NDArray
from support.hints import suggested_table
from support.samples import InOrder, context, fresh_rng
from support.tools.byzfl_values import INPUTS, RECORDED, digest

from comlad.algorithms.aggregation import AGGREGATORS, PREAGGREGATORS, Context
from comlad.algorithms.aggregation._coordinate_wise import MeanAroundMedian

_AGGREGATOR_NAMES = (
    "Average",
    "Median",
    "TrMean",
    "GeometricMedian",
    "Krum",
    "MultiKrum",
    "CenteredClipping",
    "MDA",
    "MoNNA",
    "Meamed",
)
# By byzfl's name, the table that the error for this name suggests.
RULES: dict[str, dict[str, Any]] = {
    **{name: suggested_table(AGGREGATORS, name) for name in _AGGREGATOR_NAMES},
    **{name: suggested_table(PREAGGREGATORS, name) for name in ("NNM", "Clipping", "ARC")},
}
VALUES = json.loads(RECORDED.read_text())
# Here byzfl breaks ties by np.argpartition, whose result depends on the order of the vectors
# and on the processor.
TIED = {("Meamed", "integers 12"), ("NNM", "integers 12")}


def ours(rule: str, name: str, rng: Generator | None = None) -> NDArray[np.floating]:
    f, vectors = INPUTS[name]
    context = Context(f, rng or InOrder(), devices=tuple(range(len(vectors))))
    table = RULES[rule]
    family = AGGREGATORS if table["kind"] in AGGREGATORS.builtin else PREAGGREGATORS
    return family.read(table)(vectors, context)


def test_has_results_recorded_for_these_vectors() -> None:
    assert {name: values["input"] for name, values in VALUES.items()} == {
        name: digest(vectors) for name, (_, vectors) in INPUTS.items()
    }


@pytest.mark.parametrize("rule", RULES)
def test_equals_byzfl(rule: str) -> None:
    for name in INPUTS:
        if (rule, name) not in TIED:
            byzfl = np.array(VALUES[name][rule])
            assert ours(rule, name) == pytest.approx(byzfl, rel=1e-10, abs=1e-10), name


def test_meamed_differs_from_byzfl_only_on_ties() -> None:
    f, vectors = INPUTS["integers 12"]
    byzfl = np.array(VALUES["integers 12"]["Meamed"])

    # A slight stretch of the values on one side of the median decides every tie.
    offsets = vectors - np.median(vectors, axis=0)
    lesser = MeanAroundMedian()(vectors + 1e-11 * offsets.clip(min=0), context(f))
    greater = MeanAroundMedian()(vectors + 1e-11 * offsets.clip(max=0), context(f))

    assert ours("Meamed", "integers 12") == pytest.approx((lesser + greater) / 2)
    assert (lesser <= byzfl + 1e-10).all()
    assert (byzfl <= greater + 1e-10).all()
    assert (lesser < greater - 0.01).all()


def test_nnm_breaks_ties_as_byzfl_for_some_draws() -> None:
    byzfl = np.array(VALUES["integers 12"]["NNM"])

    draws = np.array([ours("NNM", "integers 12", fresh_rng(seed)) for seed in range(100)])

    # Row by row, as byzfl breaks the ties of each row separately.
    assert np.isclose(draws, byzfl, rtol=1e-10, atol=1e-10).all(axis=2).any(axis=0).all()
