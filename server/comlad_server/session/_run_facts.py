"""The inputs and the output of a run's judgment."""

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import NamedTuple

from comlad.errors import Notice, RoundError
from comlad.rounds import Devices, Evaluation
from comlad_server.records import BestModel, Metrics, SkippedRounds, Symptom, Verdict
from comlad_server.session._training_evidence import TrainingEvidence

# A score describes the final model only if its model has at least this share of the run's rounds.
_MIN_EVALUATED_SHARE = 0.5


class RunFacts(NamedTuple):
    """Everything from which a run is judged.

    Attributes:
        devices: The [devices] table.
        evaluation: The [evaluation] table.
        rounds: The number of closed rounds.
        evidence: The facts about the updates, the steps and the devices' metrics.
        initial: The server's metrics of the initial model.
        final: The server's metrics of the final model.
        advise: Returns the advice for a model with a symptom.
        ranges: The lowest and the highest value of each of the server's metrics after a round.
        class_sizes: The number of the server's held-out samples of each class that has any.
        recall: The final model's recall of each of these classes.
        is_complete: Whether the run has closed all its rounds, or has stopped early by design.
        failure: The error that has ended the run, if any.
        is_resumable: Whether the run can continue after that error.
        skipped: The skipped rounds; None if there are none.
        departed: The banned and retired devices, whose metrics do not count.
        best: The selected model, if there is one.
        is_model_finite: Whether all parameters of the final model are finite.
        starts_untrained: Whether the initial model is known to be untrained.
        attackers: The configured attackers. They only affect warnings, never the verdict.
    """

    devices: Devices
    evaluation: Evaluation
    rounds: int
    evidence: TrainingEvidence
    initial: Metrics
    final: Metrics
    advise: Callable[[Symptom], str]
    ranges: Mapping[str, tuple[float, float]] = {}
    class_sizes: Mapping[str, int] = {}
    recall: Mapping[str, float] = {}
    is_complete: bool = True
    failure: RoundError | None = None
    is_resumable: bool = True
    skipped: SkippedRounds | None = None
    departed: Collection[int] = ()
    best: BestModel | None = None
    is_model_finite: bool = True
    starts_untrained: bool = False
    attackers: frozenset[int] = frozenset()

    def is_recent(self, rounds: int) -> bool:
        """Return True if the score of a model with this many rounds counts for the final one."""
        return rounds >= _MIN_EVALUATED_SHARE * self.rounds


class Judgment(NamedTuple):
    """A verdict, and the warnings that belong to it."""

    verdict: Verdict
    warnings: Sequence[Notice] = ()
