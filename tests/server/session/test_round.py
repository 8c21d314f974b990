"""The round on its own: it needs no records, model selection or verdict, and calls observers."""

import pytest
from support.reply_samples import reply_to
from support.samples import small

from comlad.rounds import RoundPlan, ServerState, device_messages
from comlad_lab.engines.inprocess import Simulation
from comlad_server.session._round import RoundRunner
from comlad_server.session._round_phases import ClosedRound, Measurement, RoundObserver
from comlad_server.setup import PreparedRun

ROUNDS = 3


class Collector(RoundObserver):
    def __init__(self, wanted: Measurement = Measurement.NONE) -> None:
        self.wanted = wanted
        self.seen: list[ClosedRound] = []

    def measurements(self, plan: RoundPlan) -> Measurement:
        return self.wanted

    def after_round(self, closed: ClosedRound) -> None:
        self.seen.append(closed)


def run_rounds(prepared: PreparedRun, *observers: RoundObserver) -> ServerState:
    runner = RoundRunner(
        method=prepared.method,
        coordinator=prepared.coordinator(),
        state=ServerState(round=0, model=prepared.initial_model()),
        initial_model=prepared.initial_model,
        observers=list(observers),
    )
    group = prepared.device_group()
    for _ in range(ROUNDS):
        opened = runner.open()
        assignment = opened.plan.assignment_for(group.devices)
        payloads, _ = device_messages(group, assignment, {})
        for device in group.devices:
            assert opened.inbox.receive((device,), reply_to(assignment, [payloads[device]])) == []
        step = runner.begin_closing(opened)
        runner.finish_closing(opened, *step())
    return runner.state


def test_trains_the_model_of_a_whole_run_without_any_observer() -> None:
    prepared = small()
    simulation = Simulation(prepared)
    for _ in range(ROUNDS):
        simulation.record(simulation.run_round())

    state = run_rounds(prepared)

    assert state.model.any()
    assert state.model.tobytes() == simulation.session.state.model.tobytes()


def test_shows_each_round_to_each_observer() -> None:
    observers = [Collector(), Collector()]

    final = run_rounds(small(), *observers)

    for observer in observers:
        assert [closed.state.round for closed in observer.seen] == [1, 2, 3]
        assert observer.seen[-1].state is final


@pytest.mark.parametrize(
    "wanted", [Measurement.NONE, Measurement.REPLIES, Measurement.NONZERO_UPDATES]
)
def test_takes_only_the_measurements_that_any_observer_asks_for(wanted: Measurement) -> None:
    bystander = Collector()

    run_rounds(small(), Collector(wanted), bystander)

    closed = bystander.seen[0]
    assert bool(closed.outcome.norms) == (wanted is Measurement.REPLIES)
    assert bool(closed.opened.replies.nonzero) == (wanted is Measurement.NONZERO_UPDATES)
