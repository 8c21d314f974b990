"""Set up a run whose devices bring their own data, and can therefore be added and retired."""

from msgspec import structs

from comlad_server.coordinator import Coordinator, Membership
from comlad_server.hooks import HookContext, RoundHook
from comlad_server.records import JobSummary, Participation
from comlad_server.setup._loaded import Feature, Hooks, SummaryFacts
from comlad_server.stages import Method


class ChangingMembership(Feature):
    def hooks(self, method: Method, context: HookContext) -> Hooks:
        return [_MembershipRecorder(context.coordinator)]

    def summary(self, summary: JobSummary, facts: SummaryFacts) -> JobSummary:
        return structs.replace(summary, membership_changes=facts.totals.membership_changes)


class _MembershipRecorder(RoundHook):
    """Adds the coordinator's membership to the record of each round."""

    def __init__(self, coordinator: Coordinator) -> None:
        self._coordinator = coordinator

    def add_to(self, participation: Participation) -> Participation:
        return structs.replace(participation, membership=Membership.of(self._coordinator.devices))
