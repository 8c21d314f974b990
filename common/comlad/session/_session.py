"""The server's side of a whole run, without clock, files or connections.

session = Session(prepared)
opened = session.open_round()
...                                     # pass replies to opened.inbox
closed = session.close_round(opened)    # update the model; the next round may open
...                                     # with [audit]: compute and conclude closed.audit
record = session.record(closed)         # evaluate the model, if that is due
"""

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, replace
from functools import partial
from types import MappingProxyType
from typing import Any

import numpy as np
from numpy.random import Generator
from numpy.typing import NDArray

from comlad.audit import AuditedReplies, Auditor, RoundAudit
from comlad.engine import (
    DeviceStates,
    Outcome,
    Replies,
    RoundPlan,
    ServerState,
    close_round,
    first_samples,
    initial_state,
    plan_round,
    weight_shortfall,
)
from comlad.estimators import StateVectors, can_recover_fully
from comlad.experiment import Prepared, draw_participants
from comlad.problems import PROBLEMS
from comlad.process.memory import Patch, UndoLog, patched
from comlad.runs import (
    ByteCount,
    Estimates,
    Metrics,
    Participation,
    ReplyMeasures,
    RoundRecord,
    Totals,
    evaluate_model,
    finite,
    measure_replies,
    summarise,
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
        auditor: That of a run with [audit].
        out: The ids of the devices that were out of the run in the round before.
    """

    # Numbers of samples by device id, as in `Participation`: to be set before the round closes.
    samples: Mapping[int, int] = MappingProxyType({})
    held_out: Mapping[int, int] = MappingProxyType({})

    def __init__(
        self,
        prepared: Prepared,
        state: ServerState,
        previous: RoundPlan | None,
        participants: tuple[int, ...] | None = None,
        auditor: Auditor | None = None,
        *,
        out: Collection[int] = (),
    ) -> None:
        self.plan = plan_round(prepared, state, participants, out)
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
        self.replies = (
            Replies(prepared, self.plan)
            if auditor is None
            else auditor.replies(self.plan, state, self.recovered)
        )
        self.inbox = Inbox(self.replies, self.byte_count)
        self._prepared, self._first_samples = prepared, state.samples

    def shortfall(self, stated: Mapping[int, int]) -> str | None:
        """The reason why the accepted replies are too few to close the round, or None.

        Args:
            stated: By device id, the number of samples that it states now.
        """
        samples = first_samples(self._prepared, self._first_samples, stated)
        return self.replies.shortfall() or weight_shortfall(self.replies, samples)

    def reject_as(self, participation: Participation) -> None:
        """Reject the replies, and exclude the devices, that a recorded round did."""
        for device in participation.excluded:
            self.replies.exclude(device, participation.rejected.get(device, ""))
        for device, reason in participation.rejected.items():
            if device not in participation.excluded:
                self.replies.reject(device, reason)

    @property
    def can_recover_fully(self) -> bool:
        """Whether devices that lost their estimator state get all of it from the server."""
        return can_recover_fully(self._prepared.experiment.estimator)

    def participation(self, audit: RoundAudit | None = None) -> Participation:
        """The devices whose reply is missing or rejected so far, and a concluded audit."""
        replies = self.replies
        return Participation(
            missing=frozenset(replies.missing()),
            rejected=dict(replies.rejected),
            recovered=frozenset(self.recovered),
            participants=self.plan.participants,
            samples=self.samples,
            held_out=self.held_out,
            excluded=frozenset(replies.excluded),
            audit=None if audit is None else audit.record,
        )


@dataclass(frozen=True, slots=True, eq=False)
class ClosedRound:
    """A round that is closed, to be recorded.

    Args:
        opened: The round as it was open.
        state: The server's state after the round.
        outcome: The outcome of the round.
        audit: Its audits, to be concluded before it is recorded; None in a run without [audit].
    """

    opened: OpenRound
    state: ServerState
    outcome: Outcome
    audit: RoundAudit | None = None


class Session:
    """Runs the rounds of an experiment, one after the other.

    Args:
        prepared: The experiment.
        snapshot: The snapshot of an earlier run to continue from.

    Raises:
        ConfigError: The snapshot does not fit the experiment, or its replies cannot be audited.
    """

    def __init__(self, prepared: Prepared, snapshot: Snapshot | None = None) -> None:
        self.failure: str | None = None
        self._prepared = prepared
        if snapshot is None:
            self.state = initial_state(prepared)
            self._initial = evaluate_model(prepared, self.state.model)
            self.totals = Totals(prepared.experiment.devices.count)
        else:
            self.state = snapshot.server_state(prepared)
            self._initial, self.totals = snapshot.summary["initial"], snapshot.totals()
        self.auditor: Auditor | None = None
        if prepared.experiment.audit is not None:
            self.auditor = Auditor(prepared, self.state, snapshot.ledger() if snapshot else None)
        self._recorded_ledger = self._latest_ledger = self.auditor.ledger if self.auditor else None
        self._out: Collection[int] = self.totals.excluded  # in the last closed round
        self._diverged = False
        self._recorded = self.state  # after the last round in the totals
        self._undo: UndoLog | None = None  # of a later step that has overwritten its models
        self._latest = self.state  # after the last round that has a record
        self._evaluated: NDArray[np.float64] | None = None  # until its metrics are added
        self._previous: RoundPlan | None = None  # kept only if the change of its model may be sent

    @property
    def rounds(self) -> int:
        """T, and the rounds that audits have added after a late catch."""
        return (self.auditor or self._prepared.experiment).rounds

    @property
    def is_over(self) -> bool:
        """Whether no round is left, or the run has failed: then `failure` says why."""
        return self.failure is not None or self.state.round >= self.rounds

    @property
    def is_resumable(self) -> bool:
        """Whether the run can continue from the last recorded round."""
        return not self._diverged

    @property
    def recorded_model(self) -> NDArray[np.float64]:
        """The model after the last recorded round, to which the summary belongs."""
        return self._recorded_state().model

    def set_scales(self, prepared: Prepared) -> None:
        """Replace the experiment, before the first round, by that of `with_stated_scales`."""
        self._prepared = prepared
        self._initial = evaluate_model(prepared, self.state.model)

    def open_round(self, connected: Collection[int] | None = None) -> OpenRound:
        """Plan the next round.

        Args:
            connected: The ids of the devices from which those that take part are drawn, if not all
                devices do; None: all.
        """
        experiment = self._prepared.experiment
        if self.auditor is not None and experiment.devices.per_round is not None:
            among = range(experiment.devices.count) if connected is None else connected
            connected = set(among) - self.auditor.gone(self.state.round)
        opened = OpenRound(
            self._prepared,
            self.state,
            self._previous,
            draw_participants(experiment.devices, experiment.seed, self.state.round, connected),
            self.auditor,
            out=self._out,
        )
        if self._prepared.experiment.downlink.delta:
            self._previous = opened.plan
        return opened

    def close_round(
        self,
        opened: OpenRound,
        rng: Generator | None = None,
        audited: Collection[int] | None = None,
        *,
        in_place: bool = False,
    ) -> ClosedRound:
        """Aggregate the accepted replies, update the model, and draw the replies to audit.

        Args:
            opened: The round.
            rng: For that draw; None: it comes from the run's seed.
            audited: The ids that a recorded run has drawn.
            in_place: Whether the caller no longer reads any plan, state or snapshot, so that a step
                in few coordinates may overwrite the model.
        """
        replies, auditor, audit = opened.replies, self.auditor, None
        draw = None if auditor is None else auditor.draw(opened.plan.round, rng)
        measured = opened.measures_replies or (draw is not None and draw.needs_distances)
        patch: Patch = patched
        # A model whose round is not yet recorded is still being evaluated.
        if in_place and self._recorded is self.state and _may_step_in_place(self._prepared):
            self._undo = UndoLog()
            patch = self._undo.patch
        self.state, outcome = close_round(
            self.state, replies, samples=opened.samples, measured=measured, patch=patch
        )
        if auditor is not None and draw is not None:
            assert isinstance(replies, AuditedReplies)
            self._out = frozenset(replies.excluded)
            if audited is None:
                audited = draw.devices(replies.sent, outcome.distances)
            audit = auditor.begin(replies, audited, self.state)
        return ClosedRound(opened, self.state, outcome, audit)

    def record(self, closed: ClosedRound, seconds: float = 0.0) -> RoundRecord:
        """Make the record of a round, evaluate the model if that is due, and add it to the totals.

        To be called once for each round, in order. A server takes the three steps one by one, so
        that further rounds can close during the second.
        """
        record = self.new_record(closed, seconds)
        if self.is_evaluated(closed):
            record = replace(record, metrics=self.evaluation(closed)())
        self.add(record)
        return record

    def is_evaluated(self, closed: ClosedRound) -> bool:
        """Whether the model after this round is to be evaluated."""
        experiment, rounds = self._prepared.experiment, closed.state.round
        return rounds == self.rounds or experiment.evaluation.is_due(rounds, experiment.rounds)

    def new_record(self, closed: ClosedRound, seconds: float) -> RoundRecord:
        """The record of a round that took so long, without metrics. It keeps no model alive."""
        opened, state = closed.opened, closed.state
        self._latest, self._latest_ledger = state, self.auditor.ledger if self.auditor else None
        participation = opened.participation(closed.audit)
        outcome, count = closed.outcome, self.totals.devices
        replies: ReplyMeasures = {}
        if opened.measures_replies:
            accepted = participation.accepted(count)
            replies = measure_replies(count, accepted, outcome.distances, opened.reply_seconds)
        sent = opened.byte_count.totals()
        return RoundRecord(
            round=state.round - 1,
            update_norm=finite(outcome.update_norm),
            participation=participation,
            bytes=sent,
            device_bytes=opened.byte_count.by_device(),
            stream_bytes=opened.byte_count.by_stream(),
            framing=opened.byte_count.framing() if "tcp" in sent["up"] else {},
            replies=replies,
            skipped=outcome.skipped,
            decode_failed=outcome.decode_failed,
            suspects=outcome.suspects,
            stray=tuple(opened.replies.stray),
            seconds=seconds,
        )

    def evaluation(self, closed: ClosedRound) -> Callable[[], Metrics]:
        """The function that evaluates the model after a round; it may run in another thread.

        The record with its result must be added before the next call.
        """
        self._evaluated, estimates = closed.state.model, None
        if self._prepared.experiment.evaluation.gradients:
            estimates = Estimates(closed.opened.plan.model, closed.state.estimator_states)
        return partial(evaluate_model, self._prepared, self._evaluated, estimates)

    def add(self, record: RoundRecord) -> None:
        """Add the complete record of the next round to the totals.

        If the model has diverged, the run ends with this round, also if later ones have closed.
        """
        self.totals.add(record)
        evaluated, self._evaluated = self._evaluated, None
        if self._latest.round == record.round + 1:
            self._recorded, self._recorded_ledger = self._latest, self._latest_ledger
            self._undo = None
        if record.metrics.get("loss", 0.0) is None:
            assert evaluated is not None
            self._diverged = True
            self.state = ServerState(record.round + 1, evaluated, samples=self.state.samples)
            self._recorded, self._undo = self.state, None
            self.failure = (
                f"diverged: the loss is no longer finite after round {record.round}: "
                "try a smaller learning rate"
            )

    def snapshot(self, device_states: DeviceStates | None = None) -> Snapshot:
        """The state of the run after the last recorded round.

        Args:
            device_states: The states of all devices after that round, if they are in this process.
        """
        state = self._recorded_state()
        summary = {"initial": self._initial, "totals": self.totals.to_json()}
        return Snapshot.of(state, summary, device_states or {}, self._recorded_ledger)

    def summary(
        self, engine: str, wall_seconds: float, versions: Mapping[str, str], strangers: int = 0
    ) -> dict[str, Any]:
        """The contents of summary.json.

        Args:
            engine: "processes" or "inprocess".
            wall_seconds: The duration of all rounds.
            versions: The versions of programs and libraries that affect the last bits.
            strangers: The number of connections that were rejected before a device joined.
        """
        summary = summarise(self._prepared, self._recorded_state(), self._initial, self.totals)
        summary["faults"]["strangers"] = strangers
        summary |= {"engine": engine, "wall_seconds": wall_seconds}
        summary["versions"] = {**versions, "numpy": np.__version__}
        if self.failure is not None:
            summary["stopped"] = self.failure
        return summary

    def _recorded_state(self) -> ServerState:
        """Restore `_recorded` if the next round has stepped in place, and return it."""
        state, undo = self._recorded, self._undo
        if undo is not None:
            sent = state.sent and replace(state.sent, model=undo.restored(state.sent.model))
            state = replace(state, model=undo.restored(state.model), sent=sent)
            self._recorded, self._undo = state, None
        return state


def _may_step_in_place(prepared: Prepared) -> bool:
    """Check that no part of a run reads x_t after the step. A plug-in may keep any model."""
    experiment = prepared.experiment
    if experiment.audit is not None or experiment.downlink.delta or experiment.evaluation.gradients:
        return False
    return type(experiment.problem) in PROBLEMS.builtin.values()
