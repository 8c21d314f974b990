"""A custom round hook: the order of its calls, its effects, and its state in snapshots."""

import json
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
from support.samples import small

from comlad.algorithms.compression import Attachments, Buffer
from comlad.errors import MessageError
from comlad.rounds.plan import RoundPlan, ServerState
from comlad_cli.engines.inprocess.simulation import Simulation
from comlad_server.coordinator import Cohort, Coordinator, inputs
from comlad_server.records.round_record import RoundRecord
from comlad_server.setup.prepared import PreparedRun
from comlad_server.training.hooks import HookContext, HookState, RoundHook
from comlad_server.training.snapshot import Snapshot


class Watchdog(RoundHook):
    """Sums up distances, rejects device 0 in round 1, and bans the farthest device in round 2."""

    name = "watchdog"

    def __init__(self, coordinator: Coordinator, saved: HookState | None) -> None:
        self.calls: list[str] = []
        self.coordinator = coordinator
        self.round = 0
        self.sums = saved.arrays["sums"] if saved else np.zeros(5)
        for device in saved.values["banned"] if saved else ():
            self.ban(device)

    def ban(self, device: int) -> None:
        self.coordinator.handle(inputs.Banned(device, "too far", first_round=3))

    @property
    def rounds(self) -> int:
        return 5 if self.coordinator.roster.banned else 0

    def opened(self, plan: RoundPlan, state: ServerState, cohort: Cohort) -> RoundPlan:
        self.calls.append("opened")
        self.round = plan.round
        return replace(plan, plan_id=7 + plan.round)

    def received(self, device: int, values: Buffer, indices: bytes, attached: Attachments) -> None:
        self.calls.append("received")
        if (self.round, device) == (1, 0):
            raise MessageError("not today")

    def closing(self) -> bool:
        self.calls.append("closing")
        return True

    def closed(self, state: ServerState, distances: Mapping[int, float]) -> None:
        self.calls.append("closed")
        self.sums = self.sums + np.array([distances.get(device, 0) for device in range(5)])
        if self.round == 2:
            self.ban(int(self.sums.argmax()))

    def record(self) -> Mapping[str, Any]:
        self.calls.append("record")
        return {}

    def state(self) -> HookState:
        self.calls.append("state")
        return HookState({"banned": [*self.coordinator.roster.banned]}, {"sums": self.sums})


@dataclass(frozen=True)
class Watched(PreparedRun):
    def hooks(self, context: HookContext) -> list[RoundHook]:
        return [Watchdog(context.coordinator, context.saved.get(Watchdog.name))]


def start(snapshot: Snapshot | None = None) -> tuple[Simulation, Watchdog]:
    prepared = small("devices.byzantine=[3]", "attack.factor=-100")
    job = Watched(
        prepared.experiment, prepared.data, prepared.objective, prepared.evaluation_objective
    )
    simulation = Simulation(job, snapshot=snapshot)
    hook = simulation.session.hooks[0]
    assert isinstance(hook, Watchdog)
    return simulation, hook


def run(*, resumes: bool) -> tuple[list[RoundRecord], list[float], bytes]:
    """The records, the hook's sums and the model of a run that may resume after every round."""
    (simulation, hook) = start()
    records = []
    while not simulation.session.progress.is_over:
        records.append(simulation.record(simulation.run_round()))
        if resumes:
            saved = simulation.snapshot()
            simulation, hook = start(replace(saved, values=json.loads(json.dumps(saved.values))))
    return records, hook.sums.tolist(), simulation.session.state.model.tobytes()


def test_is_called_in_the_documented_order() -> None:
    simulation, hook = start()
    hook.calls.clear()

    simulation.record(simulation.run_round())

    assert hook.calls == ["opened", *["received"] * 5, "closing", "closed", "record", "state"]


def test_can_change_the_plan() -> None:
    simulation, _ = start()

    # The test's hook sets this ID.
    assert simulation.run_round().opened.plan.plan_id == 7


def test_can_reject_replies_ban_devices_and_extend_the_run() -> None:
    records, _, _ = run(resumes=False)

    rejected = [record.participation.rejected for record in records]
    assert rejected == [{}, {0: "not today"}, {}, {3: "too far"}, {3: "too far"}]


def test_survives_a_snapshot() -> None:
    assert run(resumes=True) == run(resumes=False)
