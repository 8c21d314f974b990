"""The inputs from which a model is graded."""

from collections.abc import Mapping

import numpy as np
from msgspec.structs import asdict

from comlad.problems import PredictingObjective
from comlad.rounds.evaluation import Evaluation
from comlad_server.records.metrics import Metrics
from comlad_server.records.summary import BestModel
from comlad_server.setup.prepared import PreparedRun
from comlad_server.training.progress.judgment import VerdictInputs
from comlad_server.training.progress.result import SessionResult

# A score describes the final model only if its model has at least this share of the run's rounds.
_MIN_EVALUATED_SHARE = 0.5


class GradeInputs(VerdictInputs, frozen=True, kw_only=True):
    """The inputs of the verdict, and those that matter only for the quality of the model.

    Attributes:
        evaluation: The [evaluation] table.
        initial: The server's metrics of the initial model.
        ranges: The lowest and the highest value of each of the server's metrics after a round.
        class_sizes: The number of the server's held-out samples of each class that has any.
        recall: The final model's recall of each of these classes.
        best: The selected model, if there is one.
        starts_untrained: Whether the initial model is known to be untrained.
        attackers: The configured attackers. They only affect warnings, never the grade.
    """

    evaluation: Evaluation
    initial: Metrics
    ranges: Mapping[str, tuple[float, float]] = {}
    class_sizes: Mapping[str, int] = {}
    recall: Mapping[str, float] = {}
    best: BestModel | None = None
    starts_untrained: bool = False
    attackers: frozenset[int] = frozenset()

    def is_recent(self, rounds: int) -> bool:
        """Return True if the score of a model with this many rounds counts for the final one."""
        return rounds >= _MIN_EVALUATED_SHARE * self.rounds


def grade_inputs(run: PreparedRun, result: SessionResult) -> GradeInputs:
    """Collect the inputs from the session's result, the experiment and its data."""
    return GradeInputs(
        **asdict(result.verdict_inputs),
        evaluation=run.experiment.evaluation,
        initial=result.summary.initial.by_name(),
        ranges=result.totals.metric_ranges,
        class_sizes=class_sizes(run),
        recall=result.summary.recall,
        best=result.summary.best,
        starts_untrained=starts_untrained(run),
        attackers=result.review.attackers,
    )


def starts_untrained(run: PreparedRun) -> bool:
    """Return False if the initial model may have been trained before."""
    experiment = run.experiment
    return not (experiment.start_from or experiment.uses_scripts)


def class_sizes(run: PreparedRun) -> dict[str, int]:
    """The number of held-out samples of each class that has any; empty without classes."""
    encoding = run.data.encoding
    objective = run.evaluation_objective
    if encoding is None or not encoding.classes or not isinstance(objective, PredictingObjective):
        return {}
    labels = objective.held_out.get("labels")
    if labels is None or labels.ndim != 1 or labels.dtype.kind == "f":
        return {}
    counts = np.bincount(np.maximum(labels, 0))  # logistic regression encodes class 0 as −1
    return {encoding.classes[k]: int(counts[k]) for k in np.flatnonzero(counts).tolist()}
