"""The [evaluation] table: its defaults, when an evaluation is due, and the sample."""

import numpy as np
import pytest
from support.expected_errors import raises
from support.samples import small

from comlad.rounds.evaluation import Evaluation
from comlad_server.setup.prepared import PreparedRun

IMAGES = {"kind": "softmax-regression"}


def images(samples: object = None) -> PreparedRun:
    evaluation = {} if samples is None else {"samples": samples}
    return small(problem=IMAGES, evaluation=evaluation)


def test_has_the_defaults_of_the_problem() -> None:
    prepared = small()

    assert prepared.experiment.evaluation == Evaluation(every=1, samples="all", distances=10)
    assert prepared.evaluation_objective is prepared.objective


def test_is_due_at_regular_intervals_and_after_the_last_round() -> None:
    evaluation = Evaluation(every=3, samples="all")

    assert [closed for closed in range(1, 9) if evaluation.is_due(closed, 8)] == [3, 6, 8]


def test_measures_replies_as_often_as_models_unless_both_are_defaults() -> None:
    seldom = small("evaluation.every=20")
    often = small("evaluation.distances=1")

    assert seldom.experiment.evaluation.distances == 20
    assert often.experiment.evaluation.distances == 1


def test_measures_the_early_rounds_of_small_runs() -> None:
    evaluation = small().experiment.evaluation

    def due(**size: int) -> list[int]:
        return [t for t in range(1, 36) if evaluation.measures_replies(t, 35, **size)]

    assert due(dimension=1000, devices=20) == [*range(1, 21), 30, 35]
    assert due(dimension=10**8, devices=20) == [10, 20, 30, 35]
    assert due(dimension=1000, devices=1000) == [10, 20, 30, 35]


def test_draws_the_sample_from_the_seed() -> None:
    model = np.random.default_rng(0).normal(size=650)

    sampled = images(200)
    same = images(200)
    whole = images()

    assert sampled.evaluation_objective.evaluate(model) == same.evaluation_objective.evaluate(model)
    expected = dict(whole.evaluation_objective.evaluate(model))
    assert sampled.evaluation_objective.evaluate(model) != expected
    assert sampled.evaluation_objective.evaluate(model) == pytest.approx(expected, rel=0.3)


@pytest.mark.parametrize("samples", [2000, "all"])
def test_does_not_copy_the_data_to_use_all_samples(samples: object) -> None:
    prepared = images(samples)

    assert prepared.evaluation_objective is prepared.objective
    assert prepared.experiment.evaluation.samples == "all"


@pytest.mark.parametrize("key", ["evaluation.every", "evaluation.distances", "evaluation.samples"])
def test_refuses_zero(key: str) -> None:
    with raises("invalid-value", key):
        small(f"{key}=0")
