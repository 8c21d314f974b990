"""The end of a run: the results do not wait for devices to confirm the final model."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from queue import SimpleQueue
from threading import Event
from typing import Any

import grpc
import pytest
from support.clients import new_client
from support.cluster import PATIENCE_S, devices, serving, summary_in, wait_until
from support.loopback import loopback_server
from support.notices import only_notice

from comlad.v1 import training_pb2 as pb
from comlad.wire.control import ReadyClaims, encode_join, encode_ready
from comlad_device.connection import pending_reply
from comlad_device.connection.downloads import FinalModelRequest
from comlad_server.coordinator import _account, _final, inputs
from comlad_server.network.connections.dispatch import Dispatcher
from comlad_server.records.events.shutdown import FinalModelUndelivered
from comlad_server.records.reader import read_summary
from comlad_server.records.summary import Summary

pytestmark = pytest.mark.integration


def experiment(**devices: Any) -> dict[str, Any]:
    return {
        "name": "final",
        "rounds": 2,
        "devices": {"count": 5, "tolerate": 1, **devices},
        "problem": {"kind": "linear-regression"},
        "aggregator": {"kind": "median"},
        "step": {"learning_rate": 1e-6},
    }


@contextmanager
def silent_device(address: str, device: int) -> Iterator[tuple[grpc.Channel, Iterator[bytes]]]:
    """A device that asks for the final model, and then ignores all messages."""
    outbox = SimpleQueue[bytes | None]()
    outbox.put(encode_join((device,), b"", wants_model=True))
    outbox.put(encode_ready(ReadyClaims()))
    with grpc.insecure_channel(address) as channel:
        train: Any = channel.stream_stream("/comlad.v1.TrainingService/Train")
        call = train(iter(outbox.get, None))
        try:
            yield channel, call
        finally:
            outbox.put(None)
            call.cancel()


@pytest.mark.long
def test_the_results_survive_a_kill_while_an_attacker_ignores_the_model(tmp_path: Path) -> None:
    tables = experiment(grace=2.0)
    with (
        serving(tables, tmp_path) as server,
        devices(server.address, "0-3"),
        silent_device(server.address, 4),
    ):
        delivering = {"event": "delivering", "devices": [4]}
        wait_until(lambda: delivering in server.events(), "the wait for device 4")
        written = summary_in(server.out)
        while_running = read_summary(server.out)
        server.process.kill()
        server.process.wait()

    with serving(tables, tmp_path, "--resume", f"--stay={PATIENCE_S}") as again:
        saving = ["--save", tmp_path / "saved"]
        with devices(again.address, "0-4", options=saving):
            resumed = again.finish()

    assert written["provisional"]
    assert written["final_model"]["missing"] == [4]
    assert while_running is None
    assert resumed == written
    assert read_summary(server.out) == Summary.from_json(written)
    assert (tmp_path / "saved/model.npy").read_bytes() == (server.out / "model.npy").read_bytes()


def test_an_attacker_cannot_delay_the_exit_beyond_the_budget(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_account, "INITIAL_BALANCE_S", 0.1)
    monkeypatch.setattr(_final, "SILENCE_S", 10 * PATIENCE_S)  # as if it faked signs of life
    with (
        loopback_server(experiment(wait_budget=0.0), tmp_path, stay_s=0) as server,
        server.devices(range(4)),
        silent_device(server.address, 4),
    ):
        summary = server.finish()

    assert "provisional" not in summary
    assert summary["final_model"]["missing"] == [4]
    assert FinalModelUndelivered([4]) in server.events


@pytest.mark.long
def test_the_summary_names_a_device_whose_download_was_cut_off(tmp_path: Path) -> None:
    with (
        serving(experiment(grace=2.0), tmp_path) as server,
        devices(server.address, "0-3"),
        silent_device(server.address, 4) as (channel, messages),
    ):
        responses = map(pb.TrainResponse.FromString, messages)
        token = next(responses).welcome.token
        offer = next(each.final_model for each in responses if each.HasField("final_model"))
        fetch: Any = channel.unary_stream("/comlad.v1.TrainingService/FetchDataset")
        next(fetch(pb.FetchDatasetRequest(sha256=offer.sha256, token=token).SerializeToString()))
        server.process.terminate()
        server.process.wait(PATIENCE_S)

    summary = summary_in(server.out)
    assert summary["final_model"]["cut_off"] == [4]
    assert only_notice(summary, "final-model-cut-off").devices == (4,)


def test_a_device_shows_that_it_is_working_on_the_final_model(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    is_evaluating = Event()
    has_shown_work = Event()
    handle = Dispatcher.handle
    save_and_evaluate = FinalModelRequest._save_and_evaluate

    # Only `Working` messages pass through this method as `Active`, and measured traffic does not.
    def watching(dispatcher: Dispatcher, event: inputs.Input) -> Any:
        if isinstance(event, inputs.Active) and is_evaluating.is_set():
            has_shown_work.set()
        return handle(dispatcher, event)

    def slow(*arguments: Any) -> bytes:
        is_evaluating.set()
        assert has_shown_work.wait(PATIENCE_S)
        return save_and_evaluate(*arguments)

    def hurry(*arguments: Any) -> Any:
        monkeypatch.setattr(pending_reply, "_WORKING_INTERVAL_S", 0.01)  # too often for a round
        return receive(*arguments)

    receive = FinalModelRequest.receive
    monkeypatch.setattr(Dispatcher, "handle", watching)
    monkeypatch.setattr(FinalModelRequest, "receive", hurry)
    monkeypatch.setattr(FinalModelRequest, "_save_and_evaluate", slow)

    with loopback_server(experiment(), tmp_path) as server:
        client = server.run(new_client(server.address, (0, 1, 2, 3, 4), final=FinalModelRequest()))
        assert client.result(PATIENCE_S) == 2
        summary = server.finish()

    assert summary["final_model"]["received"] == [0, 1, 2, 3, 4]
