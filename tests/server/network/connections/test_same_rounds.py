"""The server's dispatcher and the simulated clock close the same rounds at the same times."""

import math
from typing import Any
from unittest.mock import Mock

import pytest
from support.samples import accept

from benchmarks.simulated_time import Outcome, Schedule, random_schedule, simulate
from comlad.experiment.toml_tables import read_experiment
from comlad_server.coordinator import inputs, outputs
from comlad_server.network.connections.dispatch import Dispatcher
from comlad_server.network.connections.streams import StreamTable
from comlad_server.records.round_record import RoundRecord
from comlad_server.setup.prepare import prepare
from comlad_server.training.session import Session

pytestmark = pytest.mark.central


class VirtualServer:
    """Runs a schedule through a `Dispatcher`, with a virtual clock and without a network."""

    def __init__(self, schedule: Schedule) -> None:
        self._now = 0.0
        self._compute_s = schedule.compute_s
        self._reply_times: dict[int, float] = {}  # by the id of each busy device
        self._session = Session(prepare(read_experiment(schedule.tables())))
        self._coordinator = self._session.coordinator

        streams = StreamTable(self._coordinator)
        self._dispatcher = Dispatcher(
            self._coordinator,
            streams,
            Mock(),
            self._session.downloads,
            call_limit=Mock(),
            clock=lambda: self._now,
        )
        for device in range(len(schedule.compute_s)):
            stream = self._stream(device)
            streams.add(stream)
            self._dispatcher.joined(stream)
            self._dispatcher.ready(stream, resume=None)

    def run(self) -> list[RoundRecord]:
        session = self._session
        records = []
        while not session.progress.is_over:
            assert outputs.MayOpen() in self._dispatcher.handle(inputs.Tick())
            opened = session.open_round()
            self._dispatcher.open_round(opened)
            while outputs.MayClose() not in self._dispatcher.handle(inputs.Tick()):
                self._advance()

            closed = session.close_round(opened)
            self._dispatcher.stop_accepting()
            records.append(session.progress.record(closed, simulated_seconds=self._now))
        return records

    def _stream(self, device: int) -> Any:
        def start_computing(*_: object) -> None:
            self._reply_times[device] = self._now + self._compute_s[device]

        return Mock(devices=(device,), send_round=start_computing, base_id_for=lambda _: None)

    def _advance(self) -> None:
        """Move on to the next reply or to the coordinator's wakeup, whichever comes first."""
        next_reply = min(self._reply_times.values(), default=math.inf)
        self._now = min(next_reply, self._coordinator.next_wakeup())
        opened = self._dispatcher.opened
        assert opened is not None

        for device in [each for each, time in self._reply_times.items() if time <= self._now]:
            del self._reply_times[device]
            if not self._coordinator.owed[device,].is_expired:
                accept(opened.replies, device, bytes(4 * 20), b"")
            self._dispatcher.replied((device,))


def assert_same_rounds(schedule: Schedule) -> None:
    served = VirtualServer(schedule).run()
    simulated = simulate(schedule)

    assert [Outcome.of(each) for each in served] == [Outcome.of(each) for each in simulated]
    times = [record.simulated_seconds for record in simulated]
    assert [record.simulated_seconds for record in served] == pytest.approx(times)


@pytest.mark.parametrize(
    "seed", [*range(4), *(pytest.param(i, marks=pytest.mark.long) for i in range(4, 30))]
)
def test_random_schedules_with_deadlines(seed: int) -> None:
    assert_same_rounds(random_schedule(seed))


@pytest.mark.long
# The straggler misses every deadline. Without a budget, all 30 rounds wait 1.5 s for it. With one,
# only round 0 does: the straggler is then known to be too slow, and the others need 0.2 s.
@pytest.mark.parametrize(
    ("budget", "seconds"), [({}, 30 * 1.5), ({"wait_budget": 1}, 1.5 + 29 * 0.2)]
)
def test_rounds_stop_waiting_for_a_straggler_only_with_a_budget(
    budget: dict[str, float], seconds: float
) -> None:
    devices = {"deadline_s": 1.5, "quorum": 3, "tolerate": 1, **budget}
    schedule = Schedule(30, devices, (1.71, 0.2, 0.2, 0.2))

    assert_same_rounds(schedule)
    assert simulate(schedule)[-1].simulated_seconds == pytest.approx(seconds)


@pytest.mark.long
def test_both_leave_out_a_straggler_once_the_budget_is_spent() -> None:
    # The replies take less than the 60 s of silence, because `VirtualServer` has no signs of life.
    schedule = Schedule(40, {"tolerate": 1, "wait_budget": 1}, (5, 5, 5, 40.1))

    assert_same_rounds(schedule)
    seconds = simulate(schedule)[-1].simulated_seconds
    assert seconds is not None
    # The others need 40 × 5 s. Rounds may spend nine tenths of that again, plus the initial 60 s.
    # The account never holds more than the price of an update, which is at most two replies.
    limit_s = 200 + 0.9 * 200 + 60
    assert limit_s - 2 * 1.1 * 40.1 < seconds <= limit_s
