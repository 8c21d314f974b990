"""Long computations run in a thread, so that the process can send Working messages."""

import asyncio
import threading
from dataclasses import replace
from unittest.mock import Mock

import pytest
from support.samples import small
from support.simulated_clock import simulate

from comlad.wire import WORKING
from comlad_device.connection import pending_reply
from comlad_server.session import Session


def test_quick_minibatch_rounds_do_not_predict_a_full_round(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(pending_reply, "_LONG_COMPUTATION_S", 1e9)
    assignment = Session(small()).open_round().plan.assignment_for((0,))
    in_thread: list[bool] = []

    def compute() -> pending_reply.Computed:
        in_thread.append(threading.current_thread() is not threading.main_thread())
        return pending_reply.Computed([None])

    async def reply() -> None:
        pending = pending_reply.PendingReply()
        for is_full in (False, False, True):
            pending.start(replace(assignment, full_round=is_full), compute)
            await pending.discard()

    asyncio.run(reply())

    assert in_thread == [True, False, True]


def test_an_empty_reply_does_not_predict_the_next_computation(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(pending_reply, "_LONG_COMPUTATION_S", 1e9)
    assignment = Session(small()).open_round().plan.assignment_for((0,))
    threads: list[threading.Thread] = []

    def compute() -> pending_reply.Computed:
        threads.append(threading.current_thread())
        return pending_reply.Computed([None])

    async def reply() -> None:
        pending = pending_reply.PendingReply()
        for each in (pending_reply.Computed, compute):
            pending.start(assignment, each)
            await pending.discard()

    asyncio.run(reply())

    (thread,) = threads
    assert thread is not threading.main_thread()


@pytest.mark.parametrize(("last_round_s", "uses_thread"), [(0.5, False), (0.501, True)])
def test_uses_a_thread_only_after_a_round_of_more_than_half_a_second(
    monkeypatch: pytest.MonkeyPatch, last_round_s: float, uses_thread: bool
) -> None:
    clock = Mock()
    clock.monotonic.return_value = 0.0
    monkeypatch.setattr(pending_reply, "time", clock)
    assignment = Session(small()).open_round().plan.assignment_for((0,))
    in_thread: list[bool] = []

    def compute() -> pending_reply.Computed:
        clock.monotonic.return_value += last_round_s
        in_thread.append(threading.current_thread() is not threading.main_thread())
        return pending_reply.Computed([None])

    async def reply() -> None:
        pending = pending_reply.PendingReply()
        for _ in range(2):
            pending.start(assignment, compute)
            await pending.discard()

    asyncio.run(reply())

    assert in_thread == [True, uses_thread]


def test_reports_its_work_every_ten_seconds() -> None:
    sent: list[tuple[float, list[bytes]]] = []

    async def write(messages: list[bytes]) -> None:
        sent.append((asyncio.get_running_loop().time(), messages))

    async def compute() -> None:
        stream = Mock(write=write, ended=asyncio.get_running_loop().create_future())
        computation = asyncio.create_task(asyncio.sleep(29))
        await pending_reply.send_heartbeats_until_done(stream, computation)

    simulate(compute())

    assert sent == [(10, [WORKING]), (20, [WORKING])]
