"""The facts with which a session ends."""

from collections.abc import Mapping
from dataclasses import dataclass

from comlad.algorithms.aggregation import Weighting
from comlad.algorithms.estimators import Vector
from comlad_server.coordinator.events import Delayed
from comlad_server.records import DeviceReview, EngineFacts, Summary, Totals
from comlad_server.rounds import HookFacts
from comlad_server.session._best_model import Selection
from comlad_server.session._judgment import Judgment
from comlad_server.session._run_facts import RunFacts


@dataclass(frozen=True, kw_only=True, eq=False)
class SessionResult:
    """The result of the recorded rounds, which a program passes to `advice.after_run`.

    Attributes:
        summary: The summary without any advice. Its exit status is final.
        facts: The inputs of `judgment`.
        model: The final model, shape (Q,).
        planned_rounds: The length of the complete run, after rollbacks and early stopping.
        selection: The selection after the reports on the final model.
        has_scored_rounds: Whether there was a best model before these reports.
        reported_names: The names of the last combined site metrics before these reports.
        samples: The sample count that each device had claimed by the last recorded round.
        weighting: The devices' sample weights; None if updates are unweighted.
        delay: The devices that have at least doubled the duration of the run, if any.
        with_local_tensors: The devices that have evaluated the final model, and whose scripts keep
            tensors local.
    """

    summary: Summary
    facts: RunFacts
    judgment: Judgment
    model: Vector
    planned_rounds: int
    totals: Totals
    review: DeviceReview
    selection: Selection
    has_scored_rounds: bool
    reported_names: frozenset[str]
    samples: Mapping[int, int]
    weighting: Weighting | None
    delay: Delayed | None
    with_local_tensors: frozenset[int]
    hook_facts: HookFacts
    engine: EngineFacts
