"""Set up a run whose devices bring their own data, and can therefore be added and retired."""

from collections.abc import Iterator, Mapping
from typing import Any

from msgspec import structs

from comlad.config import format_ids
from comlad.errors import Notice
from comlad.experiment import Experiment
from comlad.rounds import ServerState
from comlad_server.coordinator import Coordinator, Membership
from comlad_server.records import JobSummary
from comlad_server.rounds import RoundHook
from comlad_server.setup._loaded import Feature, Hooks, HookStates, RunOutcome
from comlad_server.stages import Method


class ChangingMembership(Feature):
    @staticmethod
    def warnings(experiment: Experiment) -> Iterator[Notice]:
        devices = experiment.devices
        f = devices.tolerated
        if devices.member_count <= 3 * f < devices.count:
            yield Notice(
                "too-few-members",
                f"[devices] retired leaves {devices.member_count} devices, so attackers can "
                f"stop the run by not replying; f = {f} requires {3 * f + 1} devices to "
                "prevent that",
            )
        retired_attackers = experiment.byzantine.intersection(devices.retired)
        if retired_attackers and not devices.redraw:
            yield Notice(
                "attackers-retired",
                f"[devices] byzantine selects the retired ids {format_ids(retired_attackers)}, "
                "which no longer attack; f stays the same",
                devices=tuple(sorted(retired_attackers)),
            )

    def hooks(
        self, method: Method, coordinator: Coordinator, start: ServerState, saved: HookStates
    ) -> Hooks:
        return [_MembershipRecorder(coordinator)]

    def summary(self, summary: JobSummary, run: RunOutcome) -> JobSummary:
        return structs.replace(summary, membership_changes=run.totals.membership_changes)


class _MembershipRecorder(RoundHook):
    """Adds the coordinator's membership to the record of each round."""

    def __init__(self, coordinator: Coordinator) -> None:
        self._coordinator = coordinator

    def participation(self) -> Mapping[str, Any]:
        return {"membership": Membership.of(self._coordinator.devices)}
