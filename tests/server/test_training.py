"""Runs with devices whose messages arrive at chosen moments."""

import asyncio
import json
from collections.abc import Collection
from pathlib import Path

import pytest
from reply_samples import reply_to
from run_events import Event
from samples import payloads_for, small

from comlad.runs import RoundRecord
from comlad.session import Simulation
from comlad.v1 import training_pb2 as pb
from comlad_server._stream import Stream
from comlad_server._training import TrainingRun
from comlad_server.result_files import Results

PREPARED = small("rounds=2", devices={"count": 5, "quorum": 3, "deadline_s": 0.05})


class Run:
    """A run in which some devices reply to every round at once, and the others if told to."""

    def __init__(self, results: Results, prompt: Collection[int]) -> None:
        self.records: list[RoundRecord] = []
        self.training = TrainingRun(PREPARED, results, self.observe)
        self._connections, self._prompt = self.training.connections, prompt
        self._streams = [self._stream(device) for device in range(5)]

    def observe(self, event: Event) -> None:
        if event["event"] == "round":
            self.records.append(event["record"])

    def reply(self, device: int) -> None:
        opened = self._connections._open
        assert opened is not None
        payload = payloads_for(PREPARED, opened.plan)[device]
        self._connections.receive(self._streams[device], reply_to(opened.plan, [payload]))

    def finish(self) -> None:
        async def run() -> None:
            for stream in self._streams:
                self._connections.join(stream)
                self._connections.set_ready(stream)
            await self.training.run()

        asyncio.run(run())

    def _stream(self, device: int) -> Stream:
        async def write(message: bytes) -> None:
            is_round = pb.TrainResponse.FromString(message).HasField("round")
            if is_round and device in self._prompt:
                self.reply(device)

        return Stream((device,), write)


def test_aggregates_a_reply_that_arrives_while_the_round_closes(tmp_path: Path) -> None:
    class LateReply(Run):
        def observe(self, event: Event) -> None:
            super().observe(event)
            if event["event"] == "late" and event["round"] == 0:
                self.reply(3)

    with Results(tmp_path, PREPARED.experiment) as results:
        run = LateReply(results, prompt=range(3))
        run.finish()

    replayed = Simulation(PREPARED, attendance=[record.attendance for record in run.records])
    norms = [replayed.record(replayed.run_round()).update_norm for _ in run.records]
    assert run.records[0].attendance.missing == {4}
    assert norms == [record.update_norm for record in run.records]


def test_writes_a_summary_if_the_last_round_cannot_be_recorded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def add_round(record: RoundRecord) -> None:
        raise OSError("disk full")

    with Results(tmp_path, PREPARED.experiment) as results:
        monkeypatch.setattr(results, "add_round", add_round)
        with pytest.raises(OSError, match="disk full"):
            Run(results, prompt=range(5)).finish()

    assert json.loads((tmp_path / "summary.json").read_text())["stopped"] == "failed: disk full"
