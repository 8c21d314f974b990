"""How long the server waits for a device's state, on a simulated clock."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock

import pytest
from support.samples import small
from support.simulated_clock import simulate

from comlad.rounds import StateRequest
from comlad.v1 import training_pb2 as pb
from comlad_server.connections._transfer import TransferCounter
from comlad_server.connections.dispatch import Dispatcher
from comlad_server.connections.uploads import StateUploads
from comlad_server.coordinator import events
from comlad_server.event_loop import _work
from comlad_server.event_loop.emulated_speed import EmulatedSpeed
from comlad_server.rounds import FetchStates, RoundHook
from comlad_server.session import Session

DIGEST = bytes(32)
ROUNDS = 3


class Audit:
    """A hook waits for the state of device 0, from time 0 on. There are five devices, and f = 1."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, *assignments: str) -> None:
        self.fetch = FetchStates([StateRequest(0, DIGEST)])
        self._actions: list[tuple[float, Callable[[], None]]] = []
        self._changed = asyncio.Event()

        problem = {"kind": "quadratic", "dimension": 100_000}
        estimator = {"kind": "momentum"}
        prepared = small(*assignments, f"rounds={ROUNDS}", problem=problem, estimator=estimator)
        session = Session(prepared)
        self.coordinator = session.coordinator

        self._streams = {device: stream_of(device) for device in range(5)}
        self._dispatcher = Dispatcher(
            self.coordinator, self._streams, MagicMock(), wake=self._changed.set, clock=now
        )
        for stream in self._streams.values():
            self._dispatcher.joined(stream)
            self._dispatcher.ready(stream, resume=None)
        self._uploads = StateUploads(
            session.method, self._streams.get, MagicMock(), wake=self._changed.set
        )

        hook = RoundHook()
        monkeypatch.setattr(hook, "work_after_close", lambda: [self.fetch])
        monkeypatch.setattr(_work, "time", SimpleNamespace(monotonic=now))
        self._worker = _work.HookWorker(
            session,
            [hook],
            uploads=self._uploads,
            channel=MagicMock(),
            dispatcher=self._dispatcher,
            control=MagicMock(wait_for_change=self._wait_for_change),
            speed=EmulatedSpeed(),
            observe=lambda _: None,
        )

    def upload(self, chunk_bytes: int) -> None:
        """Send a chunk every 5 s. The last one arrives at 100 s, and completes an invalid state."""
        for number in range(1, 21):
            self.at(5 * number, partial(self._send, bytes(chunk_bytes), last=number == 20))

    def at(self, seconds: float, action: Callable[[], None]) -> None:
        self._actions.append((seconds, action))

    def disconnect(self) -> None:
        self._dispatcher.handle(events.Left(self._streams.pop(0).devices))

    def stop(self) -> None:
        self._worker.stop()
        self._changed.set()

    def waited_s(self, *, closed_rounds: int = 1) -> float:
        """Perform the hook's work, and return its duration."""

        async def audit() -> None:
            for seconds, action in self._actions:
                asyncio.get_running_loop().call_at(seconds, action)
            self._worker.round_closed(MagicMock(state=MagicMock(round=closed_rounds)))
            await self._worker.after_close()

        return simulate(audit())

    def _send(self, data: bytes, *, last: bool) -> None:
        stream = self._streams[0]
        chunk = pb.StateChunk(sha256=DIGEST, data=data, last=last)
        message = pb.TrainRequest(state_chunk=chunk).SerializeToString()
        stream.transfer.count_received(len(message))
        self._uploads.receive(stream, message)

    async def _wait_for_change(self, timeout_s: float) -> None:
        with suppress(TimeoutError):
            await asyncio.wait_for(self._changed.wait(), timeout_s)
        self._changed.clear()


def stream_of(device: int) -> Any:
    return MagicMock(devices=(device,), state_chunks_left=0, transfer=TransferCounter())


def now() -> float:
    """The simulated time, which is 0 until the event loop runs."""
    with suppress(RuntimeError):
        return asyncio.get_running_loop().time()
    return 0.0


@pytest.mark.parametrize(
    ("settings", "chunk_bytes", "waited_s", "failure"),
    [
        ([], 10_000, 100, "invalid"),  # the whole upload
        ([], 10, 60, "too slow"),  # less traffic than keepalive pings, so the device is silent
        (["devices.deadline_s=10"], 10_000, 100, "invalid"),
        (["devices.deadline_s=10"], 10, 2 * 10, "too slow"),  # it may first finish a reply
    ],
    ids=["slow", "trickling", "slow with a deadline", "trickling with a deadline"],
)
def test_waits_for_a_live_device_if_there_is_no_budget(
    monkeypatch: pytest.MonkeyPatch,
    settings: list[str],
    chunk_bytes: int,
    waited_s: float,
    failure: str,
) -> None:
    audit = Audit(monkeypatch, *settings)
    audit.upload(chunk_bytes)

    assert audit.waited_s() == pytest.approx(waited_s)
    assert failure in audit.fetch.failures[0]


# The account has earned nothing. Only the last audit may spend all of its initial 60 s.
@pytest.mark.parametrize(("closed_rounds", "waited_s"), [(ROUNDS - 1, 5), (ROUNDS, 60)])
def test_gives_up_on_a_live_device_once_the_budget_is_spent(
    monkeypatch: pytest.MonkeyPatch, closed_rounds: int, waited_s: float
) -> None:
    audit = Audit(monkeypatch, "devices.wait_budget=1.0")
    audit.upload(10_000)

    assert audit.waited_s(closed_rounds=closed_rounds) == pytest.approx(waited_s)
    assert "too slow" in audit.fetch.failures[0]


def test_waits_for_a_trusted_device_despite_the_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    audit = Audit(monkeypatch, "devices.wait_budget=1.0", "devices.always_await=[0]")
    audit.upload(10_000)

    assert audit.waited_s() == pytest.approx(100)


def test_gives_a_disconnected_device_ten_seconds(monkeypatch: pytest.MonkeyPatch) -> None:
    audit = Audit(monkeypatch)
    audit.at(7, audit.disconnect)

    assert audit.waited_s() == pytest.approx(7 + 10)
    assert "disconnected" in audit.fetch.failures[0]


def test_blames_no_device_if_the_run_is_stopped(monkeypatch: pytest.MonkeyPatch) -> None:
    audit = Audit(monkeypatch)
    audit.at(7, audit.stop)

    assert audit.waited_s() == pytest.approx(7)
    assert not audit.fetch.failures


@pytest.mark.parametrize("chunk_bytes", [10, 10_000], ids=["given up", "complete"])
def test_lets_the_next_round_open_after_the_wait(
    monkeypatch: pytest.MonkeyPatch, chunk_bytes: int
) -> None:
    audit = Audit(monkeypatch)
    audit.upload(chunk_bytes)

    audit.waited_s()

    assert audit.coordinator.handle(events.Tick()) == [events.MayOpen()]
