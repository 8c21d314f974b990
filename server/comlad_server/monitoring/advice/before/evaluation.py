"""The warning about an evaluation that does not measure what the user expects."""

from collections.abc import Iterator

from comlad.errors import Notice
from comlad.experiment.experiment import Experiment


def evaluation_warnings(experiment: Experiment) -> Iterator[Notice]:
    """Warn about an untrained model.

    Warns:
        evaluating-initial-model: `rounds = 0` evaluates the problem's initial model, which no run
            has trained.
            Fix: Set `start_from` to the directory of a finished run.
    """
    if experiment.rounds == 0 and experiment.start_from is None and not experiment.uses_scripts:
        yield Notice(
            "evaluating-initial-model",
            "rounds = 0 evaluates the problem's initial model; to evaluate a trained "
            "model, set start_from to the directory of its run",
        )
