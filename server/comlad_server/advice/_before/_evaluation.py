"""Warnings about validation and evaluation that do not measure what the user expects."""

from collections.abc import Iterator

from comlad.errors import Notice
from comlad.experiment import Experiment


def evaluation_warnings(experiment: Experiment) -> Iterator[Notice]:
    """Warn about unused validation samples and an untrained model.

    Warns:
        validation-unused: The aggregator does not use the validation samples.
            Fix: Set `aggregator = { kind = "validated-weights" }`, or remove `problem.validation`.
        evaluating-initial-model: `rounds = 0` evaluates the problem's initial model, which no run
            has trained.
            Fix: Set `start_from` to the directory of a finished run.
    """
    if experiment.has_validation and not experiment.aggregator.uses_validation:
        yield Notice(
            "validation-unused",
            "[problem] validation has no effect, because the aggregator does not use it; "
            'for non-IID data, set aggregator = { kind = "validated-weights" }',
        )
    if experiment.rounds == 0 and experiment.start_from is None and not experiment.uses_scripts:
        yield Notice(
            "evaluating-initial-model",
            "rounds = 0 evaluates the problem's initial model; to evaluate a trained "
            "model, set start_from to the directory of its run",
        )
