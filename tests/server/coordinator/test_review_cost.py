"""A review visits only the devices that have changed, and decides as if it had visited all."""

import math
import random
import sys
from collections.abc import Callable, Iterator
from types import FrameType
from typing import Any

import pytest
from support.coordinator_driver import Driver

from comlad_server.coordinator import SILENCE_S, Coordinator, Process, inputs, outputs
from comlad_server.coordinator._exchanges import Exchanges
from comlad_server.coordinator._tally import RepeatLast
from comlad_server.coordinator._timers import Timers

# The [devices] keys of each waiting policy, for a number of devices.
POLICIES: dict[str, Callable[[int], dict[str, Any]]] = {
    "awaits-everybody": lambda _: {"tolerate": 0},
    "no-budget": lambda _: {},
    "budget": lambda _: {"wait_budget": 1.0},
    "deadline": lambda _: {"deadline_s": 100.0},
    "deadline-and-budget": lambda _: {"deadline_s": 100.0, "wait_budget": 0.5},
    "grace": lambda _: {"grace": 30.0},
    "always-await": lambda count: {"always_await": [count - 1], "wait_budget": 1.0},
    "own-processes": lambda count: {"own_processes": range(count), "wait_budget": 1.0},
    "quorum": lambda count: {"quorum": count - 1, "wait_budget": 1.0},
    "skip": lambda count: {"quorum": count - 1, "too_few": "skip", "wait_budget": 1.0},
    "wait": lambda count: {"quorum": count, "too_few": "wait", "wait_budget": 1.0},
    "sampling": lambda count: {"per_round": count - 1, "wait_budget": 1.0},
    "weights": lambda count: {"is_weighted": True, "samples": [9] * count, "wait_budget": 1.0},
}


def new_driver(policy: str, count: int, **keys: Any) -> Driver:
    """A run in which a quarter of the devices may be attackers."""
    defaults: dict[str, Any] = {"tolerate": count // 4}
    driver = Driver(count, **defaults | POLICIES[policy](count) | keys)
    driver.handle(inputs.Claimed(dict.fromkeys(range(count), 9)))
    return driver


def lines_run(driver: Driver, events: Callable[[Driver], None]) -> int:
    """The number of lines of Python that some events and their reviews execute."""
    lines = 0

    def trace(_: FrameType, event: str, __: object) -> Any:
        nonlocal lines
        lines += event == "line"
        return trace

    tick(driver)
    previous = sys.gettrace()
    sys.settrace(trace)
    try:
        events(driver)
    finally:
        sys.settrace(previous)
    return lines


def tick(driver: Driver) -> None:
    """Review a wait, which must continue."""
    driver.now += 0.01
    actions = driver.handle(inputs.Tick())
    assert not {type(each) for each in actions} & {outputs.MayClose, outputs.MayFinish}


class TestEventsCostTheSameAmongTenTimesAsManyDevices:
    """A single visit to each of the last f devices would add at least 36 lines per review."""

    def check(self, prepare: Callable[[int], Driver], events: Callable[[Driver], None]) -> None:
        assert lines_run(prepare(160), events) <= lines_run(prepare(16), events) + 30

    @pytest.mark.parametrize(
        ("policy", "replied_share"),
        [*((policy, 0.75) for policy in POLICIES), ("budget", 0.0), ("weights", 0.6)],
    )
    def test_in_a_round(self, policy: str, replied_share: float) -> None:
        def prepare(count: int) -> Driver:
            driver = new_driver(policy, count).open()
            driver.now = 2.0  # long enough for the round to await a device that leaves
            drawn = driver.cohort.devices
            driver.reply(*drawn[: int(replied_share * len(drawn))])
            return driver

        def events(driver: Driver) -> None:
            replying, leaving, declining = driver.cohort.devices[-4:-1]
            driver.reply(replying)
            tick(driver)
            driver.leave(leaving)
            tick(driver)
            driver.rejoin(leaving)
            tick(driver)
            driver.handle(inputs.Active([leaving]))
            tick(driver)
            driver.decline(declining)
            tick(driver)

        self.check(prepare, events)

    @pytest.mark.parametrize("policy", ["budget", "wait", "sampling"])
    def test_after_an_outage(self, policy: str) -> None:
        def prepare(count: int) -> Driver:
            driver = new_driver(policy, count).open()
            driver.leave(*range(2, count))
            return driver

        def events(driver: Driver) -> None:
            driver.join(driver.cohort.devices[5])
            tick(driver)

        self.check(prepare, events)

    @pytest.mark.parametrize(
        ("policy", "is_resumed"), [("weights", False), ("wait", False), ("sampling", True)]
    )
    def test_before_the_start(self, policy: str, is_resumed: bool) -> None:
        def prepare(count: int) -> Driver:
            early = count * 4 // 5
            was_absent = set(range(early, count)) if is_resumed else None
            return new_driver(policy, count, connected=range(early), was_absent=was_absent)

        def events(driver: Driver) -> None:
            driver.join(len(driver.coordinator.connected))
            tick(driver)

        self.check(prepare, events)

    @pytest.mark.parametrize("policy", ["budget", "wait"])
    def test_while_the_final_model_is_delivered(self, policy: str) -> None:
        def prepare(count: int) -> Driver:
            driver = new_driver(policy, count, connected=())
            for device in range(count):
                driver.handle(inputs.DevicesJoined((device,), wants_model=True))
            driver.handle(inputs.Published())
            return driver

        def events(driver: Driver) -> None:
            driver.handle(inputs.Confirmed((0,)))
            tick(driver)
            driver.leave(1)
            tick(driver)

        self.check(prepare, events)


PROCESSES: list[Process] = [(0,), (1,), (2,), (3,), (4,), (5, 6), (7,), (8,)]
COUNT = 9


def random_inputs(driver: Driver, rng: random.Random) -> list[inputs.Input]:
    """The inputs for one event of a random process."""
    process = rng.choice(PROCESSES)
    device = rng.choice(process)
    if device not in driver.coordinator.connected:
        joined = inputs.DevicesJoined(process, is_returning=rng.random() < 0.5, wants_model=True)
        return [joined, inputs.DevicesReady([process], rng.choice([None, "reply"]))]

    replied = inputs.ReplyEnded([process], has_parts=rng.random() < 0.5)
    weighted_events: list[tuple[float, list[inputs.Input]]] = [
        (8, [inputs.ReplyAccepted(process), replied]),
        (1, [inputs.ReplyAccepted([device])]),
        (1, [replied]),
        (8, [inputs.Active(process)]),
        (3, [inputs.DevicesDisconnected(process)]),
        (1, [inputs.DevicesJoined(process, is_returning=True, wants_model=True)]),
        (1, [inputs.Dismissed(process)]),
        (1, [inputs.Declined(process)]),
        (1, [inputs.Claimed({device: rng.randint(1, 9)})]),
        (0.5, [inputs.ReplyRejected(device, "invalid"), replied]),
        (0.2, [inputs.CertificateRevoked(device, "revoked")]),
        (0.1, [inputs.Banned(device, "banned", driver.round)]),
    ]
    weights, events = zip(*weighted_events, strict=True)
    return list(rng.choices(events, weights)[0])


def incremental_state(coordinator: Coordinator) -> list[object]:
    """A copy of the state that reviews keep up to date. A stale entry rarely changes a decision."""
    final = coordinator._final_wait
    if final.has_begun:
        return [dict(final._timeouts._times), set(final._connected), set(final._necessary)]
    assert coordinator._round_wait is not None
    awaited = coordinator._round_wait._awaited
    blamed = dict(coordinator._account._awaited_since)
    return [set(awaited.live), set(awaited.connected), set(awaited.busy), blamed]


def random_run(policy: str) -> Iterator[object]:
    """Yield the decisions and the state during random rounds and a final wait."""
    rng = random.Random(policy)
    driver = new_driver(policy, COUNT, connected=())
    coordinator = driver.coordinator
    for process in PROCESSES:
        driver.handle(inputs.DevicesJoined(process, wants_model=True))
    driver.handle(inputs.DevicesReady(PROCESSES))
    driver.open()

    paces = [(0, 1, 3), (0, 1, 7, 25), (0, 0, 1, 45, 200)]
    rng.shuffle(paces)
    for step in range(240):
        if step == 200:
            driver.handle(inputs.Published(needs_reports=rng.random() < 0.5))
        if step >= 200 and rng.random() < 0.2:
            driver.handle(inputs.Confirmed(rng.choice(PROCESSES)))
        driver.now += rng.choice(paces[step // 80])
        for fact in random_inputs(driver, rng):
            yield driver.handle(fact)
        if rng.random() < 0.3:  # the driver is busy
            continue

        actions = driver.handle(inputs.Tick())
        yield repr(actions), sorted(coordinator.awaited), coordinator.fixed_end
        yield coordinator.next_wakeup(), incremental_state(coordinator)
        if any(isinstance(action, outputs.MayClose | outputs.Stop) for action in actions):
            yield sorted(driver.cohort.left_out), repr(driver.close()), coordinator.delays()
            driver.open()


@pytest.mark.parametrize("policy", POLICIES)
def test_decides_as_if_every_review_visited_every_device(
    policy: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    incremental = list(random_run(policy))

    monkeypatch.setattr(Exchanges, "take_changed", lambda _: set(range(COUNT)))
    monkeypatch.setattr(RepeatLast, "__call__", lambda self, *args: self._function(*args))

    assert incremental == list(random_run(policy))


class TestAnEventThatAffectsOtherDevices:
    """These cases are too rare for the random runs."""

    def published(self, *, needs_reports: bool = False, **keys: Any) -> Driver:
        driver = Driver(connected=(), **keys)
        for device in range(5):
            driver.handle(inputs.DevicesJoined((device,), wants_model=True))
        driver.handle(inputs.Published(needs_reports))
        tick(driver)
        return driver

    def test_a_quorum_of_reports_shortens_the_wait_for_the_others(self) -> None:
        driver = self.published(needs_reports=True, quorum=1)

        driver.handle(inputs.Confirmed((0,)))

        assert driver.proceeds_at() == SILENCE_S

    def test_a_revocation_ends_the_wait_for_an_indispensable_device(self) -> None:
        driver = self.published(too_few="wait", always_await=[0])

        driver.handle(inputs.CertificateRevoked(0, "revoked"))

        assert driver.proceeds_at() == SILENCE_S

    def test_enough_updates_end_an_ambiguous_wait_for_a_device_that_is_too_slow(self) -> None:
        driver = Driver(7, tolerate=2, quorum=6, too_few="skip", wait_budget=1.0).open()
        driver.reply(*range(6))
        driver.close()
        driver.now = 1000.0
        driver.reply(6)  # the account cannot pay for another reply that takes so long
        driver.open().reply(*range(5))
        assert driver.work([5, 6], 610) == math.inf  # the wait is optional after ten minutes
        tick(driver)

        driver.reply(5)

        assert driver.proceeds_at() == pytest.approx(1610.01)

    def test_an_exclusion_changes_the_weights_of_the_open_round(self) -> None:
        driver = new_driver("weights", 5).open()
        driver.handle(inputs.Claimed({4: 1}))  # less than the weight that may be Byzantine
        driver.reply(0, 1, 2, 3)
        tick(driver)

        driver.handle(inputs.Excluded(4, "failed an audit"))

        assert driver.tally().f == 0

    def test_a_latecomer_gets_a_weight_in_a_short_draw(self) -> None:
        driver = new_driver("weights", 9, tolerate=1, per_round=5, connected=range(4)).open()
        driver.reply(0, 1, 2)
        tick(driver)

        driver.join(4)
        driver.reply(3, 4)

        assert driver.tally().devices == (0, 1, 2, 3, 4)


class TestTimers:
    def test_agree_with_a_dictionary(self) -> None:
        rng = random.Random(0)
        timers = Timers()
        expected: dict[int, float] = {}

        for now in range(500):
            canceled = rng.sample(range(20), 2)
            times = {rng.randrange(20): now + rng.choice([-1, 0, 5, 30, math.inf]) for _ in "ab"}
            timers.replace(canceled, times)
            expected = {each: expected[each] for each in expected.keys() - canceled} | times
            due = {device for device, time in expected.items() if time <= now}
            expected = {device: expected[device] for device in expected.keys() - due}

            assert timers.pop_due(now) == due
            assert timers.devices == expected.keys()
            assert timers.earliest() == min(expected.values(), default=math.inf)

    def test_do_not_grow_with_a_stream_of_events(self) -> None:
        timers = Timers()

        for now in range(1000):
            timers.replace([0], {0: -now})

        assert len(timers._heap) <= 2
