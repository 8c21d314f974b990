"""Computations run in a thread, so that the process can send Working messages."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock, call

import pytest
from support.cluster import PATIENCE_S
from support.samples import small
from support.simulated_clock import simulate

from comlad.wire.control import WORKING
from comlad_device.connection import pending_reply
from comlad_server.training.session import Session


def test_reports_a_slow_computation_after_quick_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pending_reply, "_WORKING_INTERVAL_S", 0.001)
    assignment = Session(small()).open_round().plan.assignment_for((0,))
    has_reported = threading.Event()

    def compute_until_reported() -> pending_reply.ComputedReply:
        # On the event loop, this wait would keep the message from being sent.
        assert has_reported.wait(PATIENCE_S)
        return pending_reply.ComputedReply([None])

    async def write(messages: list[bytes]) -> None:
        if messages == [WORKING]:
            has_reported.set()

    async def reply() -> None:
        stream = Mock(write=write, ended=asyncio.get_running_loop().create_future())
        pending = pending_reply.PendingReply()
        for _ in range(2):
            pending.start(assignment, lambda: pending_reply.ComputedReply([None]))
            await pending.discard()
        pending.start(assignment, compute_until_reported)
        await pending.send(stream)

    asyncio.run(reply())

    assert has_reported.is_set()


def test_limits_the_threads_once_per_run(monkeypatch: pytest.MonkeyPatch) -> None:
    limits = Mock()
    monkeypatch.setattr(pending_reply, "threadpool_limits", limits)
    assignment = Session(small()).open_round().plan.assignment_for((0,))

    async def reply() -> None:
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(max_workers=1))
        pending = pending_reply.PendingReply()
        for _run in range(2):
            pending.begin_run()
            for _round in range(3):
                pending.start(assignment, pending_reply.ComputedReply)
                await pending.discard()

    asyncio.run(reply())

    assert limits.call_args_list == [call(1), call(1)]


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
