"""Rollback: remove every wrong update of an excluded device from the model.

When an audit excludes a device, the server recomputes that device's accepted replies from the first
round on, and restores the model from before the first one whose bytes differ. A reply that it
cannot check counts as wrong, so a short history or different rounding costs rounds, but never
leaves a wrong update in the model. `history.py` has the searches.

An acquittal causes a rollback too. The rounds since the mistaken ban have counted an honest device
as one of the f attackers, so their aggregator expected too few.

Round numbers never go back. The round after the audit ends with the restored model instead of a
step, and the run is extended by the discarded rounds. Repeated rounds thus have new tasks and new
audits, the record stays append-only, and devices need no new message. The server optimizer gets
its earlier state and learning rate back. All other state starts empty, as in round 0.
"""

import weakref
from collections.abc import Callable, Generator, Iterator, Sequence
from functools import partial

from msgspec import structs

from comlad.algorithms.estimators import Vector
from comlad.rounds.plan import RoundPlan, ServerState
from comlad_server.audit.auditor import Auditor
from comlad_server.audit.history import History, RestorePoint, SearchResult
from comlad_server.coordinator import Cohort, Coordinator, inputs
from comlad_server.records.events.defense import RollbackDecided, SearchStarted
from comlad_server.records.findings import Finding, RollbackRecord
from comlad_server.records.round_record import Participation
from comlad_server.training.hooks import Compute, HookState, RoundHook, Work


class Rollback(RoundHook):
    """Keeps the history of an audited run, and rolls the model back after an exclusion.

    This hook alone decides whether a rollback may follow, and tells the `coordinator`. The other
    arguments are those of `History`.
    """

    name = "rollback"
    works_after_close = True

    def __init__(
        self,
        auditor: Auditor,
        coordinator: Coordinator,
        conditions: str,
        saved: HookState | None = None,
    ) -> None:
        self._auditor = auditor
        self._coordinator = coordinator
        self._method = auditor.method
        self.workload = auditor.workload
        saved = saved or HookState({}, {})
        self.history = History(auditor, conditions, saved)
        # Maps a device id to the round of its last search.
        self._searched_in: dict[int, int] = dict(saved.values.get("searched_in", ()))

        # The result of a search in the open round, and the history entry to restore, if any.
        self._search_record: RollbackRecord | None = None
        self._restore_position: int | None = None
        self._last_search: RollbackRecord | None = None  # of the last closed round, if any
        # In a replay, the recorded searches that a faulty server may have run, by round.
        self._doubtful_searches: dict[int, RollbackRecord] = {}
        # A reference cycle would keep the history in memory.
        auditor.confirmation.history = weakref.proxy(self.history)

    @property
    def may_roll_back(self) -> bool:
        return any(map(self._awaits_search, self._auditor.sanctions.findings))

    def preview(self, recorded: Sequence[Participation]) -> None:
        """Note the searches for devices that were cleared later. A replay cannot repeat them."""
        cleared_later: set[int] = set()
        for participation in reversed(recorded):
            if participation.audit is not None:
                cleared_later |= participation.audit.cleared
            search = participation.rollback
            if search is not None and search.found and cleared_later.intersection(search.devices):
                self._doubtful_searches[search.round] = search

    def opened(self, plan: RoundPlan, state: ServerState, cohort: Cohort) -> RoundPlan:
        self._coordinator.handle(inputs.RollbackPending(self.may_roll_back))
        self._before = state
        return plan

    def work_before_close(self) -> Iterator[Work]:
        """Search for wrong updates one reply at a time, so that the run can be stopped."""
        devices = self._suspects()
        if not devices:
            return
        yield SearchStarted(devices)
        steps = self._search()
        while self._search_record is None:
            yield Compute(partial(next, steps, None), is_long=True)

    def work_after_close(self) -> Iterator[Work]:
        self.history.add_verdicts()
        self._coordinator.handle(inputs.RollbackPending(self.may_roll_back))
        record = self._last_search
        if record is not None:
            yield RollbackDecided.of(record)

    def _unsearched_findings(self) -> list[Finding]:
        """The findings from before the open round that may require a rollback and have had none."""
        findings = filter(self._awaits_search, self._auditor.sanctions.findings)
        return [finding for finding in findings if finding.round < self._before.round]

    def _awaits_search(self, finding: Finding) -> bool:
        needs_search = finding.is_ban or finding.kind == "acquitted"
        return needs_search and self._searched_in.get(finding.device, 0) <= finding.round

    def _suspects(self) -> list[int]:
        return sorted({finding.device for finding in self._unsearched_findings()})

    def _search(self) -> Iterator[None]:
        """Find the first wrong reply of the suspects, and yield after each recomputation."""
        devices = self._suspects()
        if not devices:
            return

        findings = self._unsearched_findings()
        acquittals = [finding for finding in findings if finding.kind == "acquitted"]
        accused = sorted({finding.device for finding in findings if finding not in acquittals})
        search = yield from self._find_wrong_reply(accused)
        position = search.position

        found_wrong_reply = position is not None
        if not found_wrong_reply and self.history.lacks_replies_of(accused):
            position = self.history.newest_position

        undoes_ban = False
        for acquittal in acquittals:
            after_ban = self._position_after_ban(acquittal)
            if position is None or after_ban < position:
                position = after_ban
                undoes_ban = True

        self._searched_in.update(dict.fromkeys(devices, self._before.round))
        self._search_record = RollbackRecord(
            round=self._before.round,
            devices=devices,
            recomputed=search.recomputed,
            found=found_wrong_reply and not undoes_ban,
            undoes_ban=undoes_ban,
        )
        self._restore_position = position

    def _position_after_ban(self, acquittal: Finding) -> int:
        """The position of the first round without an acquitted device, or else the last one."""
        findings = self._auditor.sanctions.findings
        earlier = findings[: findings.index(acquittal)]
        bans = [each for each in earlier if each.is_ban and each.device == acquittal.device]
        return self.history.position_after(bans[-1].round)

    def _find_wrong_reply(self, devices: list[int]) -> Generator[None, None, SearchResult]:
        doubtful = self._doubtful_searches.get(self._before.round)
        if doubtful is not None:
            position = self.history.position_of(doubtful.restored)
            return SearchResult(position, doubtful.recomputed)

        return (yield from self.history.find_wrong_reply(devices))

    def revised(
        self, state: ServerState, initial_model: Callable[[], Vector]
    ) -> ServerState | None:
        """Roll back if a search requires it; otherwise add the closing round to the history."""
        for _ in self._search():  # does nothing if `work_before_close` has run the search
            pass
        self._last_search = self._search_record
        position = self._restore_position
        self._search_record = None
        self._restore_position = None
        before = self._before
        del self._before  # it holds the old optimizer state

        if position is not None:
            return self._roll_back(state, position, initial_model)

        self.history.add_round(before)
        return None

    def _roll_back(
        self, state: ServerState, position: int, initial_model: Callable[[], Vector]
    ) -> ServerState:
        """Restore the model and server optimizer of a history entry, and discard later rounds."""
        auditor = self._auditor
        if len(self.history):
            point = self.history.restore_point(position)
        else:
            point = RestorePoint(state.discarded, initial_model(), step_state={}, scale=0.0)
        self.history.discard_from(position)

        total_discarded = state.round - position
        auditor.restore_scale(point.scale)
        auditor.sanctions.repeat_rounds(total_discarded)
        assert self._last_search is not None
        newly_discarded = total_discarded - state.discarded
        self._last_search = structs.replace(
            self._last_search, restored=point.round, discarded=newly_discarded
        )

        return ServerState(
            state.round,
            point.model,
            step_state=point.step_state,
            sent=self._method.downlink.start(point.model, {}),
            discarded=total_discarded,
        )

    def add_to(self, participation: Participation) -> Participation:
        return structs.replace(participation, rollback=self._last_search)

    def state(self) -> HookState:
        history = self.history.state()
        values = {"searched_in": sorted(self._searched_in.items()), **history.values}
        return HookState(values, history.arrays)
