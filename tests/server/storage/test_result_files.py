import json
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from support.expected_errors import raises
from support.run_events import round_event
from support.samples import small

from comlad_server.ledger.accounts import Accounts, Layer, Purpose
from comlad_server.ledger.byte_count import ByteCount
from comlad_server.monitoring.advice.after import after_run
from comlad_server.records.round_record import Participation, RoundRecord
from comlad_server.records.summary import EngineSummary, SshHost
from comlad_server.records.unrecorded import read_hosts, read_traffic_file, with_host_traffic
from comlad_server.storage.checkpoints import find_checkpoint
from comlad_server.storage.result_files import ResultFiles, record_host
from comlad_server.training.session import Session
from comlad_server.training.snapshot import Snapshot

PREPARED = small("rounds=100")
EXPERIMENT = PREPARED.experiment


@cache
def first_rounds() -> list[tuple[RoundRecord, Snapshot]]:
    """The record of each round, and the snapshot after it."""
    session = Session(PREPARED)
    rounds = []
    for _ in range(5):
        record = session.progress.record(session.close_round(session.open_round()))
        rounds.append((record, session.progress.snapshot()))
    return rounds


def interrupted_run(out: Path, *saved: int, rounds: int) -> None:
    """Write the files of a run that was killed, with checkpoints after `saved` rounds."""
    with ResultFiles(out, PREPARED, checkpoint_every=1) as results:
        for record, snapshot in first_rounds()[:rounds]:
            results.add_round(record)
            if results.rounds in saved:
                results.save(results.checkpoint(snapshot, totals={}))


def resume(out: Path, path: Path | None = None) -> ResultFiles:
    return ResultFiles(out, PREPARED, find_checkpoint(out, PREPARED, path))


def finish(results: ResultFiles) -> None:
    engine_summary = EngineSummary("inprocess", 0.0)
    results.finish(Session(PREPARED), engine_summary, lambda _, result: after_run(PREPARED, result))


def lines(out: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in (out / "rounds.jsonl").read_text().splitlines()]


def checkpoint(out: Path, rounds: int) -> Path:
    return out / "checkpoints" / f"round-{rounds:010}.npz"


RECORD = RoundRecord(3, 0.1, Participation(), {}, {}, {"loss": 0.5})


class TestResumedRun:
    def test_keeps_the_rounds_up_to_the_checkpoint(self, tmp_path: Path) -> None:
        interrupted_run(tmp_path, 3, rounds=5)
        kept = (tmp_path / "rounds.jsonl").read_bytes().splitlines()[:3]
        with (tmp_path / "rounds.jsonl").open("a") as file:
            file.write('{"round": 5, "los')  # half a line is not a finished round

        with resume(tmp_path) as results:
            assert results.restart is not None
            assert (results.rounds, results.restart.again) == (3, 2)
            results.add_round(RECORD)

        assert (tmp_path / "rounds.jsonl").read_bytes().splitlines() == [
            *kept,
            json.dumps(RECORD.to_json()).encode(),
        ]

    def test_needs_all_rounds_up_to_the_checkpoint(self, tmp_path: Path) -> None:
        interrupted_run(tmp_path, 1, 3, rounds=3)
        file = tmp_path / "rounds.jsonl"
        size = file.stat().st_size
        with file.open("r+b") as opened:
            opened.truncate(size - 1)

        with raises("mismatch") as caught:
            resume(tmp_path)

        assert f"{checkpoint(tmp_path, 3)}; begin a new run" in str(caught.value)
        with resume(tmp_path, checkpoint(tmp_path, 1)) as results:
            assert results.rounds == 1

    def test_removes_newer_checkpoints_and_all_drafts(self, tmp_path: Path) -> None:
        interrupted_run(tmp_path, 2, 4, rounds=5)
        draft = write(checkpoint(tmp_path, 1).with_suffix(".draft"))
        damaged = checkpoint(tmp_path, 4)
        damaged.write_bytes(damaged.read_bytes()[:-1])

        resume(tmp_path, checkpoint(tmp_path, 2)).close()

        assert not draft.exists()
        with resume(tmp_path) as results:
            assert results.rounds == len(lines(tmp_path)) == 2

    def test_removes_the_summary_and_the_model(self, tmp_path: Path) -> None:
        interrupted_run(tmp_path, 2, rounds=2)
        with resume(tmp_path) as results:
            finish(results)

        resume(tmp_path).close()

        assert not (tmp_path / "summary.json").exists()
        assert not (tmp_path / "model.npy").exists()


def test_overwriting_starts_with_empty_results(tmp_path: Path) -> None:
    interrupted_run(tmp_path, 2, rounds=3)

    ResultFiles(tmp_path, PREPARED, overwrite=True).close()

    assert lines(tmp_path) == []
    assert find_checkpoint(tmp_path, PREPARED) is None


class TestDirectory:
    def test_belongs_to_one_run_at_a_time(self, tmp_path: Path) -> None:
        interrupted_run(tmp_path, 2, rounds=2)
        before = (tmp_path / "rounds.jsonl").read_bytes()

        with resume(tmp_path):
            for start in (resume, lambda out: ResultFiles(out, PREPARED)):
                with raises("unavailable", "--out"):
                    start(tmp_path)
            assert (tmp_path / "rounds.jsonl").read_bytes() == before
            assert checkpoint(tmp_path, 2).exists()

        resume(tmp_path).close()

    def test_must_be_writable(self, tmp_path: Path) -> None:
        (tmp_path / "file").write_text("")

        with raises("unwritable", "--out"):
            ResultFiles(tmp_path / "file", PREPARED)


def write(path: Path, text: str = "unrelated") -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    return path


def test_ignores_and_keeps_unrelated_checkpoints(tmp_path: Path) -> None:
    names = ["resnet.pt", "best.npz", "round-1.draft", "devices/phone/a.npy"]
    unrelated = [write(tmp_path / "checkpoints" / name) for name in names]
    interrupted_run(tmp_path, 2, rounds=3)
    state = write(tmp_path / "checkpoints/devices/0123456789abcdef/history.json")

    resume(tmp_path).close()
    ResultFiles(tmp_path, PREPARED, overwrite=True).close()

    assert {path.read_text() for path in unrelated} == {"unrelated"}
    assert not state.parent.exists()
    assert not checkpoint(tmp_path, 2).exists()


@pytest.mark.parametrize("saved", [(), (2,)])
def test_refuses_to_replace_an_interrupted_run(tmp_path: Path, saved: tuple[int, ...]) -> None:
    interrupted_run(tmp_path, *saved, rounds=3)
    write(tmp_path / "checkpoints/best.npz")

    with raises("exists", "--out") as caught:
        ResultFiles(tmp_path, PREPARED)

    assert ("checkpoints)" in str(caught.value)) == bool(saved)
    assert "pass --resume to continue an unfinished run" in str(caught.value)


def test_overwriting_deletes_only_the_exported_files(tmp_path: Path) -> None:
    network = Mock(export=lambda _, draft: write(draft / "nested/weights.bin", "weights"))
    prepared = Mock(experiment=EXPERIMENT, data=PREPARED.data, objective=network)
    with ResultFiles(tmp_path, prepared) as results:
        finish(results)
    notes = write(tmp_path / "fine-tuned/notes.md")

    with ResultFiles(tmp_path, prepared, overwrite=True) as results:
        assert list(notes.parent.iterdir()) == [notes]
        finish(results)

    assert (tmp_path / "fine-tuned/nested/weights.bin").exists()
    assert (tmp_path / "fine-tuned.orig-1/notes.md").read_text() == "unrelated"


@pytest.mark.parametrize(
    ("resumes", "setting", "is_kept"),
    [
        pytest.param(True, "seed=1", True, id="restart"),
        pytest.param(True, "rounds=200", True, id="more rounds"),
        pytest.param(True, "devices.wait_budget=1", True, id="different launcher"),
        pytest.param(True, "rounds=200", False, id="more rounds with --overwrite"),
        pytest.param(True, "seed=2", False, id="different experiment"),
        pytest.param(False, "seed=1", False, id="new run"),
    ],
)
def test_a_ban_survives_a_crash_before_the_first_checkpoint(
    tmp_path: Path, resumes: bool, setting: str, is_kept: bool
) -> None:
    interrupted_run(tmp_path, rounds=0)
    finding = tmp_path / "audits/0-1/finding.json"
    finding.parent.mkdir(parents=True)
    finding.touch()

    prepared = small("rounds=100", setting)
    ResultFiles(tmp_path, prepared, resume=resumes, overwrite=not is_kept).close()

    assert finding.exists() == is_kept


@pytest.mark.parametrize(
    ("saved", "failed_in", "needed"),
    [((), 30, 31), ((2,), 104, 100)],  # earlier findings can extend a run beyond its 100 rounds
)
def test_refuses_a_resume_that_would_end_before_a_failed_audit(
    tmp_path: Path, saved: tuple[int, ...], failed_in: int, needed: int
) -> None:
    interrupted_run(tmp_path, *saved, rounds=3)
    finding = {"device": 1, "round": failed_in, "kind": "wrong", "reason": "its reply differs"}
    file = tmp_path / f"audits/{failed_in}-1/finding.json"
    file.parent.mkdir(parents=True)
    file.write_text(json.dumps(finding))

    def resume_with(rounds: int) -> None:
        prepared = small(f"rounds={rounds}")
        ResultFiles(tmp_path, prepared, find_checkpoint(tmp_path, prepared), resume=True).close()

    with raises("mismatch", "rounds") as caught:
        resume_with(needed - 1)

    assert f"set rounds to at least {needed}" in str(caught.value)
    assert len(lines(tmp_path)) == 3
    resume_with(needed)
    assert file.exists()


def test_a_resumed_run_keeps_its_totals_and_the_bytes_of_its_lost_rounds(tmp_path: Path) -> None:
    with ResultFiles(tmp_path, PREPARED) as results:
        results.add_round(round_event(0, 5, {"payload": 1, "message": 1}).record)
        saved = results.checkpoint(Snapshot(1, {}), {"strangers": 3})
        results.add_round(round_event(1, 5, {"payload": 10, "message": 20}).record)

    with raises("mismatch"):  # the same number of rounds, but different ones
        ResultFiles(tmp_path, PREPARED, replace(saved, rounds_bytes=saved.rounds_bytes - 1))
    with ResultFiles(tmp_path, PREPARED, saved) as results:
        assert (tmp_path / "rounds.jsonl").stat().st_size == saved.rounds_bytes
        assert results.totals.strangers == 3
        recovery = results.unrecorded[Purpose.RECOVERY]
        assert recovery.bytes["up"] == {"payload": 5 * 10, "message": 5 * 20}


def handshake() -> Accounts:
    count = ByteCount(5)
    count.add_measured(Layer.TCP, (0,), up=100, down=200, purpose=Purpose.SETUP)
    return count.accounts()


class TestTrafficFile:
    @pytest.mark.parametrize("saved", [(), (3,)], ids=["no checkpoint", "checkpoint"])
    def test_has_each_lost_round_once_after_two_resumes(
        self, tmp_path: Path, saved: tuple[int, ...]
    ) -> None:
        interrupted_run(tmp_path, *saved, rounds=sum(saved))
        resumed = find_checkpoint(tmp_path, PREPARED)
        with ResultFiles(tmp_path, PREPARED, resumed, resume=True) as results:
            lost = round_event(results.rounds, 5).record
            results.save_unrecorded(handshake())
            results.add_round(lost)

        for _ in range(2):
            ResultFiles(tmp_path, PREPARED, resumed, resume=True).close()

        expected = {**handshake(), Purpose.RECOVERY: lost.accounts[Purpose.ROUNDS]}
        assert read_traffic_file(tmp_path) == expected

    def test_omits_lost_rounds_that_were_simulated(self, tmp_path: Path) -> None:
        interrupted_run(tmp_path, 3, rounds=5)

        resume(tmp_path).close()

        assert not (tmp_path / "traffic.json").exists()

    def test_is_removed_by_a_new_run(self, tmp_path: Path) -> None:
        with ResultFiles(tmp_path, PREPARED) as results:
            results.save_unrecorded(handshake())

        with ResultFiles(tmp_path, PREPARED, overwrite=True) as results:
            assert results.unrecorded == {}

        assert not (tmp_path / "traffic.json").exists()

    def test_is_not_read_again_once_it_is_written(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        with ResultFiles(tmp_path, PREPARED) as results:
            results.save_unrecorded(handshake())
            monkeypatch.delattr("comlad_server.storage.result_files.read_traffic_file")

            results.save_unrecorded(handshake())

        assert [path.name for path in tmp_path.glob("traffic*")] == ["traffic.json"]

    def test_does_not_destroy_a_users_file(self, tmp_path: Path) -> None:
        (tmp_path / "traffic.json").write_text('{"cars": 3}')

        with ResultFiles(tmp_path, PREPARED, overwrite=True) as results:
            results.save_unrecorded(handshake())

        assert read_traffic_file(tmp_path) == handshake()
        assert '{"cars": 3}' in [path.read_text() for path in tmp_path.glob("traffic*")]


class TestHosts:
    def test_only_the_first_upload_to_each_is_setup(self, tmp_path: Path) -> None:
        first = SshHost("a", [0], has_tunnel=False)
        second = SshHost("b", [1, 2], has_tunnel=False)
        interrupted_run(tmp_path, 3, rounds=3)
        record_host(tmp_path, first, uploaded_bytes=1000)
        record_host(tmp_path, first, uploaded_bytes=20)  # it has reconnected

        with resume(tmp_path):
            record_host(tmp_path, first, uploaded_bytes=3)
            record_host(tmp_path, second, uploaded_bytes=500)

        accounts = with_host_traffic({}, read_hosts(tmp_path))
        (shared,) = accounts[Purpose.SETUP].streams
        assert accounts[Purpose.SETUP].devices["down"]["tcp"][0] == 1000
        assert (shared["devices"], shared["down"]["tcp"]) == ([1, 2], 500)
        assert accounts[Purpose.RECOVERY].bytes["down"]["tcp"] == 20 + 3

    def test_accumulate_over_a_resume(self, tmp_path: Path) -> None:
        interrupted_run(tmp_path, 3, rounds=3)
        record_host(tmp_path, SshHost("b", [2, 3], has_tunnel=True))
        record_host(tmp_path, SshHost("a", [0, 1], has_tunnel=False))

        with resume(tmp_path):
            record_host(tmp_path, SshHost("b", [3, 4], has_tunnel=False))

        assert read_hosts(tmp_path) == [
            SshHost("a", [0, 1], has_tunnel=False),
            SshHost("b", [2, 3, 4], has_tunnel=True),
        ]

    def test_overwriting_removes_them_and_only_their_logs(self, tmp_path: Path) -> None:
        interrupted_run(tmp_path, rounds=1)
        record_host(tmp_path, SshHost("a.example.org", [0], has_tunnel=True))
        logs = tmp_path / "logs"
        logs.mkdir()
        for name in ("server.log", "a.example.org.log", "mine.log"):
            (logs / name).touch()

        ResultFiles(tmp_path, PREPARED, overwrite=True).close()

        assert not (tmp_path / "hosts.json").exists()
        assert [log.name for log in logs.iterdir()] == ["mine.log"]

    def test_do_not_destroy_a_file_of_the_user(self, tmp_path: Path) -> None:
        (tmp_path / "hosts.json").write_text('["mine"]')

        ResultFiles(tmp_path, PREPARED).close()
        record_host(tmp_path, SshHost("a", [0], has_tunnel=False))

        assert (tmp_path / "hosts.json.orig-1").read_text() == '["mine"]'
