"""The purposes of downloads and replies."""

from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from support.parity import compare_engines

from comlad.experiment.toml_tables import read_experiment
from comlad.v1 import training_pb2 as pb
from comlad.wire.chunks import split_message
from comlad_server.coordinator import inputs
from comlad_server.ledger.byte_count import ByteCount
from comlad_server.ledger.downloads import DownloadPurposes
from comlad_server.setup.prepare import prepare
from comlad_server.setup.prepared import PreparedRun
from comlad_server.training.round_phases import OpenRound
from comlad_server.training.session import Session


@dataclass
class Round:
    """A broadcast whose model has the id of its plan."""

    plan_id: int
    is_incremental: bool = True

    def follows(self, model_id: int | None) -> bool:
        return model_id == self.plan_id - 1


@pytest.mark.parametrize(("is_incremental", "first"), [(True, "setup"), (False, "rounds")])
def test_the_first_model_is_setup_only_if_changes_follow(is_incremental: bool, first: str) -> None:
    downloads = DownloadPurposes()

    purposes = [downloads.begin([0], Round(plan, is_incremental), None) for plan in (1, 2, 2)]

    assert purposes == [first, "rounds", "recovery"]


@pytest.mark.parametrize(("model", "purpose"), [(4, "rounds"), (1, "recovery"), (None, "recovery")])
def test_catching_up_after_a_restart_of_either_side_is_recovery(
    model: int | None, purpose: str
) -> None:
    device_restarted = DownloadPurposes()
    device_restarted.begin([0], Round(1), None)
    device_restarted.joined([0])
    server_restarted = DownloadPurposes(with_model=[0])

    assert device_restarted.begin([0], Round(5), model) == purpose
    assert server_restarted.begin([0], Round(5), model) == purpose


def test_only_the_first_download_after_a_rejoin_is_recovery() -> None:
    downloads = DownloadPurposes(with_model=[0, 1])

    # A device that is not sampled in every round catches up as a part of its next round.
    purposes = [downloads.begin([0], Round(plan), base_id=None) for plan in (5, 9)]

    assert purposes == ["recovery", "rounds"]
    assert downloads.begin([1], Round(9), base_id=None) == "recovery"


def test_a_whole_model_after_a_rejoin_is_an_ordinary_round() -> None:
    downloads = DownloadPurposes(with_model=[0])

    assert downloads.begin([0], Round(5, is_incremental=False), base_id=None) == "rounds"


def test_a_new_process_continues_the_downloads_of_any_of_its_devices() -> None:
    downloads = DownloadPurposes()
    downloads.joined([0, 1])
    assert downloads.begin([0, 1], Round(1), base_id=None) == "setup"

    assert downloads.begin([2, 1], Round(1), base_id=None) == "recovery"  # device 1 had this round
    assert downloads.begin([3, 2], Round(2), base_id=1) == "rounds"  # device 2 has had its setup
    downloads.joined([0])
    assert downloads.begin([3, 0], Round(4), base_id=None) == "recovery"


def linear(dimension: int, **tables: Any) -> PreparedRun:
    common = {
        "rounds": 3,
        "devices": {"count": 3},
        "problem": {"kind": "linear-regression", "dimension": dimension},
        "step": {"learning_rate": 1e-9},
    }
    return prepare(read_experiment(common | tables))


def test_an_uncompressed_first_update_is_setup(tmp_path: Path) -> None:
    compressor = {"kind": "round-robin", "keep": 10}
    prepared = linear(100, compressor=compressor, estimator={"kind": "ef21", "start": "warm"})

    traffic = compare_engines(prepared, tmp_path, per_process=1)["traffic"]

    # The first update has 100 float32 values, and each later one has 10.
    assert traffic["per_device"]["setup"]["up"]["payload"]["median"] == 400
    assert traffic["per_round"]["up"]["payload"]["median"] == 40


def open_round(dimension: int) -> OpenRound:
    session = Session(linear(dimension, compressor={"dtype": "float64"}))
    session.coordinator.handle(inputs.DevicesReady([(0,), (1, 2)]))
    opened = session.open_round()
    session.coordinator.handle(inputs.Planned())
    return opened


def reply_of(opened: OpenRound, *updates: bytes) -> bytes:
    parts = [pb.DevicePart(slot=slot, values=values) for slot, values in enumerate(updates)]
    return pb.TrainRequest(
        reply=pb.Reply(plan_id=opened.plan.plan_id, parts=parts)
    ).SerializeToString()


def chunks_of(opened: OpenRound, reply: bytes) -> list[bytes]:
    chunks = [
        b"".join(pieces) for pieces in split_message(pb.TrainRequest, opened.plan.plan_id, [reply])
    ]
    assert len(chunks) > 1
    return chunks


def uploads(count: ByteCount, layer: str) -> dict[str, list[int]]:
    return {purpose: account.devices["up"][layer] for purpose, account in count.accounts().items()}


@pytest.mark.parametrize(("byte", "purpose"), [(b"\0", "rounds"), (b"\xff", "unrequested")])
def test_all_chunks_of_a_reply_follow_its_verdict(byte: bytes, purpose: str) -> None:
    opened = open_round(20_000)
    reply = reply_of(opened, byte * 160_000)  # eight bytes 0xff are a NaN

    for chunk in chunks_of(opened, reply):
        opened.inbox.receive((0,), chunk)

    assert uploads(opened.byte_count, "message") == {purpose: [len(reply), 0, 0]}
    assert uploads(opened.byte_count, "payload") == {purpose: [160_000, 0, 0]}


def test_an_abandoned_upload_is_recovery() -> None:
    opened = open_round(20_000)
    first, *_ = chunks_of(opened, reply_of(opened, bytes(160_000)))
    opened.inbox.receive((0,), first)

    opened.inbox.abandon((0,))

    size = len(pb.TrainRequest.FromString(first).chunk.data)
    assert uploads(opened.byte_count, "message") == {"recovery": [size, 0, 0]}


def test_only_the_rejected_part_of_a_shared_reply_is_unrequested() -> None:
    opened = open_round(10)

    opened.inbox.receive((1, 2), reply_of(opened, bytes(80), b"\xff" * 80))

    assert uploads(opened.byte_count, "payload") == {
        "rounds": [0, 80, 0],
        "unrequested": [0, 0, 80],
    }
