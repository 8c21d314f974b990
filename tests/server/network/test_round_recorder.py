import asyncio
import os
from pathlib import Path
from unittest.mock import Mock

import pytest
from support.samples import small

from comlad_server.network.round_recorder import RoundRecorder
from comlad_server.records.events.base import Event
from comlad_server.records.events.training import CheckpointWritten
from comlad_server.records.restarts import Restart
from comlad_server.storage.checkpoints import ServerTotals, find_checkpoint
from comlad_server.storage.result_files import ResultFiles
from comlad_server.training.session import Session

PREPARED = small("rounds=100")


def recorder_of(
    session: Session,
    files: ResultFiles,
    events: list[Event],
    announced: list[set[int]],
) -> RoundRecorder:
    return RoundRecorder(
        session,
        files,
        executor=Mock(),
        feedback=Mock(announce_checkpoints=announced.append),
        claims=Mock(),
        traffic=Mock(),
        wake=Mock(),
        observe=events.append,
    )


async def run_rounds(
    out: Path, rounds: int, every: int, events: list[Event], last_line_fails: bool = False
) -> list[set[int]]:
    """Run some rounds with checkpoints, as the server does; returns what devices are told."""
    announced: list[set[int]] = []
    session = Session(PREPARED)
    with ResultFiles(out, PREPARED, checkpoint_every=every) as results:
        recorder = recorder_of(session, results, events, announced)
        for round in range(rounds):
            record = session.progress.record(session.close_round(session.open_round()))
            if last_line_fails and round == rounds - 1:
                break
            results.add_round(record)
            recorder._save_if_due()
            while (task := recorder._save_task) and not task.done():
                await asyncio.sleep(0)
        results.totals.strangers = 7
        await recorder.save_last()
    return announced


def saved_rounds(events: list[Event]) -> list[int]:
    return [event.round for event in events if isinstance(event, CheckpointWritten)]


def test_writes_a_checkpoint_every_k_rounds_and_at_the_end(tmp_path: Path) -> None:
    events: list[Event] = []

    announced = asyncio.run(run_rounds(tmp_path, rounds=7, every=3, events=events))

    assert saved_rounds(events) == [3, 6, 7]
    assert announced == [set(), {3}, {3, 6}, {3, 6, 7}]
    assert Path(events[-1].to_json()["file"]).name == "round-0000000007.npz"
    checkpoint = find_checkpoint(tmp_path, PREPARED)
    assert checkpoint is not None
    assert checkpoint.totals["strangers"] == 7
    assert checkpoint.rounds_bytes == (tmp_path / "rounds.jsonl").stat().st_size


def test_continues_the_run_if_a_checkpoint_cannot_be_written(tmp_path: Path) -> None:
    events: list[Event] = []
    (tmp_path / "checkpoints").write_text("not a directory")

    asyncio.run(run_rounds(tmp_path, rounds=3, every=1, events=events))

    rounds = [(event.name(), event.to_json()["round"]) for event in events]
    assert rounds == [("no_checkpoint", round) for round in (1, 2, 3, 3)]
    cause = "No such file or directory" if os.name == "nt" else "Not a directory"
    assert cause in events[0].to_json()["reason"]
    assert (tmp_path / "rounds.jsonl").read_text().count("\n") == 3


def test_writes_no_checkpoint_of_a_round_that_is_not_in_the_results(tmp_path: Path) -> None:
    events: list[Event] = []

    asyncio.run(run_rounds(tmp_path, rounds=5, every=3, events=events, last_line_fails=True))

    assert saved_rounds(events) == [3]


@pytest.mark.parametrize(("unrecorded", "saved"), [(1, [1]), (2, [])])
def test_writes_no_checkpoint_of_a_round_whose_states_the_devices_have_dropped(
    unrecorded: int, saved: list[int], tmp_path: Path
) -> None:
    prepared = small("rounds=100", "estimator.kind=momentum")
    session = Session(prepared)
    events: list[Event] = []

    async def stop_during_an_evaluation(results: ResultFiles) -> None:
        recorder = recorder_of(session, results, events, announced=[])
        results.add_round(session.progress.record(session.close_round(session.open_round())))
        for _ in range(unrecorded):
            session.close_round(session.open_round())
        recorder._evaluation_task = Mock()
        recorder.save_during_evaluation()
        if recorder._save_task is not None:
            await recorder._save_task

    with ResultFiles(tmp_path, prepared, checkpoint_every=50) as results:
        asyncio.run(stop_during_an_evaluation(results))

    assert saved_rounds(events) == saved


def test_continues_the_totals_of_a_checkpoint(tmp_path: Path) -> None:
    asyncio.run(run_rounds(tmp_path, rounds=3, every=2, events=[]))
    checkpoint = find_checkpoint(tmp_path, PREPARED)
    assert checkpoint is not None

    totals = ServerTotals(checkpoint)
    totals.add_restart(Restart(round=3, again=2))

    assert totals.strangers == 7
    assert totals.restarts == [{"round": 3, "again": 2}]
