"""Long computations run in a thread, so that the process can send Working messages."""

import asyncio
import threading
from dataclasses import replace

import pytest
from support.samples import small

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
