"""The server's side of a whole run, without clock, files or connections.

session = Session(prepared)
opened = session.open_round()
...                                     # pass replies to opened.inbox
closed = session.close_round(opened)    # update the model; the next round may open
record = session.record(closed)         # evaluate the model, if that is due
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from types import MappingProxyType
from typing import Any

import numpy as np
from numpy.typing import NDArray

from comlad.datasets import weights_by_samples
from comlad.devices import DeviceStates
from comlad.estimators import StateVectors, can_recover_fully
from comlad.experiment import Prepared, draw_participants
from comlad.rounds import (
    Outcome,
    Replies,
    RoundPlan,
    ServerState,
    close_round,
    initial_state,
    plan_round,
    update_norm,
)
from comlad.runs import (
    Attendance,
    ByteCount,
    ClaimedMetrics,
    Estimates,
    Metrics,
    ReplyMeasures,
    RoundRecord,
    RunSummary,
    evaluate_model,
    measure_replies,
    record_round,
)
from comlad.session._snapshot import Snapshot
from comlad.wire import Broadcast, Inbox


class OpenRound:
    """A round that is open: its plan, replies and bytes.

    Args:
        prepared: The experiment.
        state: The server's state before the round.
        previous: The previous plan, if the broadcast may contain only the change of its model.
        participants: The ids of the devices that take part, ascending; None: all.
    """

    # Numbers of samples by device id, as in `Attendance`: to be set before the round closes.
    samples: Mapping[int, int] = MappingProxyType({})
    held_out: Mapping[int, int] = MappingProxyType({})

    def __init__(
        self,
        prepared: Prepared,
        state: ServerState,
        previous: RoundPlan | None,
        participants: tuple[int, ...] | None = None,
    ) -> None:
        self.plan = plan_round(prepared, state, participants)
        self.model = state.model  # x_t, of which the plan may have a rounded copy
        self.estimator_states: Mapping[int, StateVectors] = state.estimator_states
        self.recovered: set[int] = set()  # devices that fetched their estimator state
        experiment = prepared.experiment
        self.measures_replies = experiment.evaluation.measures_replies(
            state.round + 1, experiment.rounds
        )
        # By the devices of a stream, seconds from the broadcast to their reply; empty without one.
        self.reply_seconds: dict[tuple[int, ...], float] = {}
        self.broadcast = Broadcast(self.plan, experiment.downlink, previous)
        self.byte_count = ByteCount(experiment.devices.count)
        self.replies = Replies(prepared, self.plan)
        self.inbox = Inbox(self.replies, self.byte_count)
        self._prepared = prepared

    @property
    def can_recover_fully(self) -> bool:
        """Whether devices that lost their estimator state get all of it from the server."""
        return can_recover_fully(self._prepared.experiment.estimator)

    @property
    def attendance(self) -> Attendance:
        """The devices whose reply is missing or rejected so far."""
        replies = self.replies
        return Attendance(
            missing=frozenset(replies.missing()),
            rejected=dict(replies.rejected),
            recovered=frozenset(self.recovered),
            participants=self.plan.participants,
            samples=self.samples,
            held_out=self.held_out,
        )


@dataclass(frozen=True, slots=True, eq=False)
class ClosedRound:
    """A round that is closed, to be recorded.

    Args:
        opened: The round as it was open.
        state: The server's state after the round.
        outcome: The outcome of the round.
    """

    opened: OpenRound
    state: ServerState
    outcome: Outcome


@dataclass(frozen=True, slots=True, eq=False)
class RoundResult:
    """The result of a closed round: little more than its bytes, so that many can be kept.

    Args:
        round: t.
        outcome: The outcome of the round.
        update_norm: ‖x_{t+1} − x_t‖.
        attendance: The devices whose reply was missing or rejected.
        stray: Device id and reason of rejected messages that did not answer this round.
        byte_count: The bytes of the round.
        replies: As in `RoundRecord`.
        model: The model after the round if it is to be evaluated.
        estimates: What the server knows of the gradients, if that is to be evaluated as well.
    """

    round: int
    outcome: Outcome
    update_norm: float
    attendance: Attendance
    stray: tuple[tuple[int, str], ...]
    byte_count: ByteCount
    replies: ReplyMeasures
    model: NDArray[np.float64] | None = None
    estimates: Estimates | None = None


class Session:
    """Runs the rounds of an experiment, one after the other.

    Args:
        prepared: The experiment.
        snapshot: The snapshot of an earlier run to continue from.

    Raises:
        ConfigError: The snapshot does not fit the experiment.
    """

    def __init__(self, prepared: Prepared, snapshot: Snapshot | None = None) -> None:
        self.state = initial_state(prepared)
        self.failure: str | None = None
        self._prepared = prepared
        self._weights_by_samples = weights_by_samples(prepared.experiment.problem)
        if snapshot is not None:
            self.state = snapshot.server_state(prepared)
        table = None if snapshot is None else snapshot.summary
        self._summary = RunSummary(prepared, self.state, table)
        self._diverged = False
        self._recorded = self.state  # after the last round in the summary
        self._latest = self.state  # after the last round that has a result
        self._previous: RoundPlan | None = None  # kept only if the change of its model may be sent

    @property
    def is_over(self) -> bool:
        """Whether no round is left, or the run has failed: then `failure` says why."""
        return self.failure is not None or self.state.round >= self._prepared.experiment.rounds

    @property
    def is_resumable(self) -> bool:
        """Whether the run can continue from the last recorded round."""
        return not self._diverged

    @property
    def recorded_model(self) -> NDArray[np.float64]:
        """The model after the last recorded round, to which the summary belongs."""
        return self._recorded.model

    def open_round(self, connected: Collection[int] | None = None) -> OpenRound:
        """Plan the next round.

        Args:
            connected: The ids of the devices from which those that take part are drawn, if not all
                devices do; None: all.
        """
        experiment = self._prepared.experiment
        opened = OpenRound(
            self._prepared,
            self.state,
            self._previous,
            draw_participants(experiment.devices, experiment.seed, self.state.round, connected),
        )
        if self._prepared.experiment.downlink.delta:
            self._previous = opened.plan
        return opened

    def close_round(self, opened: OpenRound) -> ClosedRound:
        """Aggregate the accepted replies and update the model."""
        samples = opened.samples if self._weights_by_samples else None
        self.state, outcome = close_round(
            self.state, opened.replies, samples=samples, measured=opened.measures_replies
        )
        return ClosedRound(opened, self.state, outcome)

    def record(self, closed: ClosedRound) -> RoundRecord:
        """Evaluate the model after a round if that is due, and add the round to the summary.

        To be called once for each round, in order.
        """
        result = self.result(closed)
        return self.add(result, self.evaluate(result))

    def is_evaluated(self, closed: ClosedRound) -> bool:
        """Whether the model after this round is to be evaluated."""
        experiment = self._prepared.experiment
        return experiment.evaluation.is_due(closed.state.round, experiment.rounds)

    def result(self, closed: ClosedRound) -> RoundResult:
        """The result of a round, for `evaluate` and `add`, while further rounds close."""
        opened, state = closed.opened, closed.state
        self._latest = state
        attendance = opened.attendance
        replies: ReplyMeasures = {}
        model = estimates = None
        if self.is_evaluated(closed):
            model = state.model
            if self._prepared.experiment.evaluation.gradients:
                estimates = Estimates(opened.plan.model, state.estimator_states)
        if opened.measures_replies:
            count, distances = self._prepared.experiment.devices.count, closed.outcome.distances
            not_accepted = attendance.not_accepted(count)
            replies = measure_replies(count, not_accepted, distances, opened.reply_seconds)
        return RoundResult(
            round=state.round - 1,
            outcome=closed.outcome,
            update_norm=update_norm(opened.model, state.model),
            attendance=attendance,
            stray=tuple(opened.replies.stray),
            byte_count=opened.byte_count,
            replies=replies,
            model=model,
            estimates=estimates,
        )

    def evaluate(self, result: RoundResult) -> Metrics:
        """The metrics of the model after a round; empty if no evaluation is due.

        Changes nothing, so that it may run in another thread.
        """
        if result.model is None:
            return {}
        return evaluate_model(self._prepared, result.model, result.estimates)

    def add(
        self,
        result: RoundResult,
        metrics: Metrics,
        seconds: float = 0.0,
        claimed: tuple[ClaimedMetrics, ...] = (),
    ) -> RoundRecord:
        """Add a round, its metrics and duration to the summary; returns its record.

        `claimed` are metrics that devices claimed since the round before.

        To be called once for each round, in order. If the model has diverged, the run ends with
        this round, also if later ones have closed.
        """
        record = record_round(
            result.round,
            result.outcome,
            result.update_norm,
            attendance=result.attendance,
            stray=result.stray,
            byte_count=result.byte_count,
            replies=result.replies,
            metrics=metrics,
            seconds=seconds,
            claimed=claimed,
        )
        self._summary.add(record, result.byte_count)
        if self._latest.round == record.round + 1:
            self._recorded = self._latest
        if metrics.get("loss", 0.0) is None:
            assert result.model is not None
            self._diverged = True
            self._recorded = self.state = ServerState(record.round + 1, result.model)
            self.failure = f"diverged: the loss is no longer finite after round {record.round}"
        return record

    def snapshot(self, device_states: DeviceStates | None = None) -> Snapshot:
        """The state of the run after the last recorded round.

        Args:
            device_states: The states of all devices after that round, if they are in this process.
        """
        return Snapshot.of(self._recorded, self._summary.to_table(), device_states or {})

    def summary(
        self, engine: str, wall_seconds: float, versions: Mapping[str, str], strangers: int = 0
    ) -> dict[str, Any]:
        """The contents of summary.json; see `RunSummary.to_json` for the arguments."""
        summary = self._summary.to_json(self._recorded, engine, wall_seconds, versions, strangers)
        if self.failure is not None:
            summary["stopped"] = self.failure
        return summary
