"""Attacks that scale with the spread of the honest vectors still act if these vectors agree."""

import pytest

import comlad


@pytest.mark.parametrize("kind", ["oppose", "whitened-oppose"])
def test_reverses_the_plain_mean_if_every_device_has_all_subsets(kind: str) -> None:
    experiment = {
        "rounds": 2,
        "devices": {"count": 10, "byzantine": 3},
        "problem": {"kind": "softmax-regression", "data": "digits"},
        "coding": {"load": 10},
        "aggregator": {"kind": "mean"},
        "attack": {"kind": kind},
        "step": {"learning_rate": 0.05},
    }

    run = comlad.run(experiment, engine="inprocess", progress=False)

    # The initial loss is ln 10 = 2.303, and small honest steps lower it.
    assert run.metrics["loss"] > 2.31
