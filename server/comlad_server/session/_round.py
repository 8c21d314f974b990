"""The server's round: plan it, broadcast the model, aggregate the replies and take a step.

    opened = runner.open()
    ...                                         # pass the devices' messages to opened.inbox
    step = runner.begin_closing(opened)
    stepped, outcome = step()                   # in any thread
    closed = runner.finish_closing(opened, stepped, outcome)

Hooks, such as audits, may change a round. Observers only see it. Records, model selection and the
verdict are observers, so this module knows nothing of them.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial

import numpy as np

from comlad.algorithms.estimators import Vector
from comlad.rounds import RoundPlan, ServerState
from comlad_server.coordinator import Coordinator
from comlad_server.messages import Broadcast
from comlad_server.rounds import Replies, RoundHook, RoundOutcome, close_round, plan_round
from comlad_server.session._round_phases import (
    NO_CLAIMS,
    ClosedRound,
    DeviceIds,
    Measurement,
    OpenRound,
    RoundClaims,
    RoundObserver,
    RoundStep,
)
from comlad_server.stages import Method, ValidationLoss


@dataclass(eq=False)
class RoundRunner:
    """Opens and closes one round after another, and owns the server's state.

    Attributes:
        state: The model and the state of each stage after the last closed round.
        initial_model: Recomputes x_0, shape (Q,), to which a hook may roll back.
        delta_base: The previous plan. A broadcast may send only the difference from its model.
        excluded: The devices that were excluded from the last closed round.
    """

    method: Method
    coordinator: Coordinator
    state: ServerState
    initial_model: Callable[[], Vector]
    hooks: Sequence[RoundHook] = ()
    observers: Sequence[RoundObserver] = ()
    delta_base: RoundPlan | None = None
    excluded: DeviceIds = ()

    def open(self, candidates: DeviceIds | None = None, absent_at_draw: int = 0) -> OpenRound:
        """Open and plan the next round. A replay passes the recorded draw."""
        cohort = self.coordinator.open(self.state.round, candidates, absent_at_draw)
        plan = plan_round(self.method, self.state, cohort.participants)
        for hook in self.hooks:
            plan = hook.opened(plan, self.state, cohort)

        downlink = self.method.downlink
        broadcast = Broadcast(
            plan, downlink.settings, self.delta_base, downlink.mask_compressor, cohort
        )
        self.delta_base = broadcast.as_base

        wanted = Measurement.NONE
        for observer in self.observers:
            wanted |= observer.measurements(plan)
        replies = Replies(
            self.method,
            plan,
            self.coordinator,
            self.hooks,
            compares_updates=Measurement.IDENTICAL_UPDATES in wanted,
            finds_nonzero=Measurement.NONZERO_UPDATES in wanted,
        )
        is_measured = Measurement.REPLIES in wanted
        return OpenRound(replies, broadcast, self.state, is_measured=is_measured)

    def begin_closing(
        self, opened: OpenRound, validation_loss: ValidationLoss | None = None
    ) -> RoundStep:
        """Fix the replies that count, and return their step, which may run in any thread."""
        # Every hook must be called, so this is a list rather than a short-circuiting generator.
        needs_distances = [hook.closing() for hook in self.hooks]
        tally = self.coordinator.close()
        self.excluded = opened.cohort.excluded
        return partial(
            close_round,
            self.state,
            opened.replies,
            tally,
            measure_distances=any(needs_distances),
            measure_influence=opened.is_measured,
            validation_loss=validation_loss,
        )

    def finish_closing(
        self,
        opened: OpenRound,
        stepped: ServerState,
        outcome: RoundOutcome,
        claims: RoundClaims = NO_CLAIMS,
    ) -> ClosedRound:
        """Continue from the result of the step, which hooks may revise, and tell the observers."""
        before = self.state
        self.state = stepped
        for hook in self.hooks:
            self.state = hook.revised(self.state, self.initial_model)
        if self.state is not stepped:  # a hook has replaced the model, as in a rollback
            with np.errstate(over="ignore", invalid="ignore"):  # an attack may have ruined it
                norm = float(np.linalg.norm(self.state.model - before.model))
            outcome = replace(outcome, update_norm=norm)
        for hook in self.hooks:
            hook.closed(stepped, outcome.distances)

        closed = ClosedRound(
            opened=opened,
            state=self.state,
            outcome=outcome,
            samples=self.coordinator.roster.samples,
            absent=self.coordinator.absent(),
            claims=claims,
        )
        for observer in self.observers:
            observer.after_round(closed)
        return closed

    def end_at(self, state: ServerState) -> None:
        """End the run at the state of an earlier round. No round may open afterward."""
        self.state = state
