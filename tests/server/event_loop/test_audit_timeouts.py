"""How long the server waits for a device's state, on a simulated clock."""

import asyncio
from contextlib import suppress
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest
from support.simulated_clock import simulate

from comlad.rounds import StateRequest
from comlad.v1 import training_pb2 as pb
from comlad_server.connections import uploads
from comlad_server.event_loop import _work
from comlad_server.event_loop.emulated_speed import EmulatedSpeed
from comlad_server.rounds import FetchStates, RoundHook


@pytest.mark.parametrize(
    ("deadline_s", "round_s", "chunk_bytes", "waited_s"),
    [
        (10, 0, 10_000, 500),  # the whole upload
        (10, 0, 10, 20.04),
        (None, 0, 0, 60),
        (None, 200, 0, 400),
    ],
    ids=["slow", "trickling", "silent", "silent after a long round"],
)
def test_waits_while_the_state_makes_progress(
    monkeypatch: pytest.MonkeyPatch,
    deadline_s: float | None,
    round_s: float,
    chunk_bytes: int,
    waited_s: float,
) -> None:
    fetch = FetchStates([StateRequest(0, bytes(32))])
    hook = RoundHook()
    monkeypatch.setattr(hook, "work_after_close", lambda: [fetch])
    session = MagicMock()
    session.method.width = 10**6
    session.method.dtype = "float64"
    session.method.state = SimpleNamespace(vector_count=1, has_optimizer=False)
    session.coordinator.devices = SimpleNamespace(deadline_s=deadline_s, min_bytes_per_s=1000)

    changed = asyncio.Event()

    async def wait_for_change(timeout_s: float) -> None:
        with suppress(TimeoutError):
            await asyncio.wait_for(changed.wait(), timeout_s)

    stream = MagicMock(devices=(0,), state_chunks_left=0)
    states = uploads.StateUploads(
        session.method,
        session.coordinator.devices,
        stream_of=lambda _: stream,
        traffic=MagicMock(),
        wake=lambda: None,
    )
    clock = SimpleNamespace(monotonic=lambda: asyncio.get_running_loop().time())
    monkeypatch.setattr(_work, "time", clock)
    monkeypatch.setattr(uploads, "time", clock)
    worker = _work.HookWorker(
        session,
        [hook],
        uploads=states,
        channel=MagicMock(),
        control=MagicMock(wait_for_change=wait_for_change),
        speed=EmulatedSpeed(),
        observe=lambda _: None,
    )

    def send(last: bool) -> None:
        chunk = pb.StateChunk(sha256=bytes(32), data=bytes(chunk_bytes), last=last)
        states.receive(stream, pb.TrainRequest(state_chunk=chunk).SerializeToString())
        if last:
            changed.set()

    async def audit() -> None:
        await asyncio.sleep(round_s)
        worker.round_closed(MagicMock(), round_s)
        for number in range(1, 101):
            asyncio.get_running_loop().call_later(5 * number, send, number == 100)
        await worker.after_close()

    assert simulate(audit()) - round_s == pytest.approx(waited_s)
    assert list(fetch.failures) == [0]
