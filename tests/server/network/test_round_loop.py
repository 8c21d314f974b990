"""Runs with devices whose messages arrive at chosen moments."""

import asyncio
import json
import threading
from collections.abc import Collection
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
from support.reply_samples import reply_to
from support.samples import payloads_for, small
from support.simulated_rounds import simulate

from comlad.v1 import training_pb2 as pb
from comlad_cli.engines.inprocess.simulation import Simulation
from comlad_server.monitoring.advice.after import after_run
from comlad_server.monitoring.console.log import EventLog
from comlad_server.network.connections.streams import Stream
from comlad_server.network.security.admission import Peers
from comlad_server.network.training_run import TrainingRun
from comlad_server.records.events.base import Event
from comlad_server.records.events.training import DeadlineMissed, RoundRecorded
from comlad_server.records.notices import RunNotices
from comlad_server.records.round_record import RoundRecord
from comlad_server.setup.prepared import PreparedRun
from comlad_server.storage.checkpoints import Checkpoint, Checkpoints
from comlad_server.storage.result_files import ResultFiles

PREPARED = small("rounds=2", devices={"count": 5, "quorum": 3, "deadline_s": 0.05})


def sparse(**devices: Any) -> PreparedRun:
    """An experiment whose steps change only a few coordinates of the model."""
    return small(
        "rounds=3",
        devices={"count": 5, **devices},
        problem={"kind": "quadratic", "dimension": 200},
        compressor={"kind": "random-sparsification", "keep": 10, "index": "common"},
        step={"learning_rate": 0.01},
        evaluation={"every": 3},
    )


SPARSE = sparse()


class Run:
    """A run in which some devices reply to every round at once, and the others if told to."""

    def __init__(
        self,
        results: ResultFiles,
        prompt: Collection[int],
        prepared: PreparedRun = PREPARED,
    ) -> None:
        self.records: list[RoundRecord] = []
        self.training = TrainingRun(
            prepared,
            results,
            self.observe,
            Peers(),
            notices=RunNotices(lambda _: None),
            after_run=after_run,
        )
        self._prepared = prepared
        self._connections = self.training.connections
        self._prompt = prompt
        self._streams = [self._stream(device) for device in range(5)]

    def observe(self, event: Event) -> None:
        if isinstance(event, RoundRecorded):
            self.records.append(event.record)

    def reply(self, device: int) -> None:
        opened = self._connections.dispatcher.opened
        assert opened is not None
        payload = payloads_for(self._prepared, opened.plan)[device]
        self._connections.receiver.receive(self._streams[device], reply_to(opened.plan, [payload]))

    def finish(self) -> None:
        async def run() -> None:
            for stream in self._streams:
                self._connections.lifecycle.join(stream)
                self._connections.lifecycle.set_ready(stream)
            await self.training.run("", max_connections=5)

        asyncio.run(run())

    def _stream(self, device: int) -> Stream:
        return Stream((device,), partial(self.write, device))

    async def write(self, device: int, message: bytes) -> None:
        is_round = pb.TrainResponse.FromString(message).HasField("round")
        if is_round and device in self._prompt:
            self.reply(device)


def test_aggregates_a_reply_that_arrives_while_the_round_closes(tmp_path: Path) -> None:
    class LateReply(Run):
        def observe(self, event: Event) -> None:
            super().observe(event)
            if isinstance(event, DeadlineMissed) and event.round == 0:
                self.reply(3)

    with ResultFiles(tmp_path, PREPARED) as results:
        run = LateReply(results, prompt=range(3))
        run.finish()

    replayed = Simulation(PREPARED, participation=[record.participation for record in run.records])
    norms = [replayed.record(replayed.run_round()).update_norm for _ in run.records]
    assert run.records[0].participation.missing == {4}
    assert norms == [record.update_norm for record in run.records]


def test_writes_a_summary_if_the_last_round_cannot_be_recorded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def add_round(record: RoundRecord) -> None:
        raise OSError("disk full")

    with ResultFiles(tmp_path, PREPARED) as results:
        monkeypatch.setattr(results, "add_round", add_round)
        with pytest.raises(OSError, match="disk full"):
            Run(results, prompt=range(5)).finish()

    assert json.loads((tmp_path / "summary.json").read_text())["stopped"] == "failed: disk full"


def test_writes_the_simulated_model_if_few_coordinates_change(tmp_path: Path) -> None:
    with ResultFiles(tmp_path, SPARSE) as results:
        Run(results, range(5), SPARSE).finish()

    *_, (last, _) = simulate(SPARSE)
    assert last.model.tobytes() == np.load(tmp_path / "model.npy").tobytes()


def test_leaves_the_model_of_a_round_that_a_slow_device_is_still_to_get(tmp_path: Path) -> None:
    prepared = sparse(quorum=4, deadline_s=0.05)  # a round closes only after all prompt replies

    class SlowDevice(Run):
        def __init__(self, results: ResultFiles) -> None:
            super().__init__(results, range(4), prepared)
            self.models = list[tuple[np.ndarray, np.ndarray]]()
            self._has_ended = asyncio.Event()

        async def write(self, device: int, message: bytes) -> None:
            if device == 0 and (opened := self._connections.dispatcher.opened) is not None:
                self.models.append((opened.plan.model, opened.plan.model.copy()))
            if device == 4:
                await self._has_ended.wait()
            await super().write(device, message)

        def observe(self, event: Event) -> None:
            super().observe(event)
            if len(self.records) == 3:
                self._has_ended.set()

    with ResultFiles(tmp_path, prepared) as results:
        run = SlowDevice(results)
        run.finish()

    _, *waiting = run.models  # the first one has been sent
    assert [(model == copy).all() for model, copy in waiting] == [True, True]


def test_leaves_the_model_of_a_checkpoint_that_is_being_written(tmp_path: Path) -> None:
    saved = dict[int, bytes]()
    last_round = threading.Event()

    class SlowCheckpoints(Checkpoints):
        def save(self, checkpoint: Checkpoint, *options: Any, **named: Any) -> Path:
            last_round.wait()
            saved[checkpoint.snapshot.round] = checkpoint.snapshot.arrays["model"].tobytes()
            return super().save(checkpoint, *options, **named)

    class Watched(Run):
        def observe(self, event: Event) -> None:
            super().observe(event)
            if len(self.records) == 3:
                last_round.set()

    with ResultFiles(tmp_path, SPARSE) as results:
        results.checkpoints = SlowCheckpoints(tmp_path, SPARSE, 1)
        Watched(results, range(5), SPARSE).finish()

    models = {state.round: state.model.tobytes() for state, _ in simulate(SPARSE)}
    assert len(saved) == 2
    assert saved.items() <= models.items()


def test_writes_the_last_recorded_model_if_an_evaluation_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    _, (second, _), _ = simulate(SPARSE)

    with ResultFiles(tmp_path, SPARSE) as results:
        run = Run(results, range(5), SPARSE)
        monkeypatch.setattr(SPARSE.objective, "loss", Mock(side_effect=[1.0, ZeroDivisionError]))
        with pytest.raises(ZeroDivisionError):
            run.finish()

    assert np.load(tmp_path / "model.npy").tobytes() == second.model.tobytes()


def test_does_not_take_the_timeout_of_an_evaluation_for_a_deadline(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    class SilentAfterOneRound(Run):
        def reply(self, device: int) -> None:
            if not self.training._session.state.round:
                super().reply(device)

    loss = Mock(side_effect=[1.0, TimeoutError("no test set")])  # fails after round 0
    prepared = small("rounds=2", devices={"count": 5, "quorum": 3, "too_few": "stop"})
    with ResultFiles(tmp_path, prepared) as results:
        run = SilentAfterOneRound(results, range(5), prepared)
        monkeypatch.setattr(prepared.objective, "loss", loss)

        with pytest.raises(TimeoutError, match="no test set"):
            run.finish()


def test_explains_in_the_log_why_it_stops_waiting_for_a_silent_device(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    class Logged(Run):
        def observe(self, event: Event) -> None:
            EventLog(5).observe(event)

    monkeypatch.setattr("comlad_server.coordinator._awaited.SILENCE_S", 0.05)
    prepared = small("rounds=1", devices={"count": 5, "quorum": 3, "tolerate": 1})
    with ResultFiles(tmp_path, prepared) as results:
        Logged(results, range(4), prepared).finish()

    assert any("device 4" in line and "no sign of life" in line for line in caplog.messages)


@pytest.mark.parametrize(
    ("evaluation", "last_open_round"), [({}, 2), ({"minimize": "loss"}, 0)], ids=["plain", "best"]
)
def test_devices_train_during_the_first_evaluation(
    evaluation: dict[str, str],
    last_open_round: int,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # The initial model may be the best one, so a run that selects a model cannot close round 0.
    prepared = small("rounds=3", devices={"count": 5}, evaluation={"every": 3} | evaluation)
    has_replied = threading.Event()
    losses = iter([1.0, 2.0])

    def loss(model: object) -> float:
        assert has_replied.wait(60)
        return next(losses)

    class Watched(Run):
        def reply(self, device: int) -> None:
            super().reply(device)
            if self.training._session.state.round == last_open_round and device == 4:
                has_replied.set()

    monkeypatch.setattr(prepared.objective, "loss", loss)
    with ResultFiles(tmp_path, prepared, checkpoint_every=1) as results:
        run = Watched(results, range(5), prepared)
        run.finish()

    best = run.training._session.progress.best
    assert [record.round for record in run.records] == [0, 1, 2]
    assert json.loads((tmp_path / "summary.json").read_text())["initial"]["loss"] == 1.0
    assert (best and best.rounds) == (0 if evaluation else None)


def test_a_failed_first_evaluation_ends_the_run_before_any_device_joins(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(SPARSE.objective, "loss", lambda _: 1 / 0)

    with (
        ResultFiles(tmp_path, SPARSE) as results,
        pytest.raises(ZeroDivisionError) as caught,
    ):
        asyncio.run(Run(results, (), SPARSE).training.run("", max_connections=5))

    assert caught.traceback[-1].name == "<lambda>"  # the error names the user's code
    assert not (tmp_path / "summary.json").exists()  # so the corrected run needs no --overwrite
