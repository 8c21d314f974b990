"""A round continues after a disconnect, and gives the model of an undisturbed run."""

from collections.abc import Iterator
from pathlib import Path
from threading import Event
from typing import Any

import pytest
from support.breaking_link import breaking_link
from support.cluster import PATIENCE_S, wait_until
from support.loopback import loopback_server
from support.simulated_rounds import simulate

from comlad.experiment.toml_tables import read_experiment
from comlad.rounds.device import device_messages
from comlad_device.client import stream
from comlad_device.connection import pending_reply, reconnect
from comlad_server.records.round_record import model_sha256
from comlad_server.setup.prepare import prepare

pytestmark = pytest.mark.integration

MODEL_BYTES = 2_000_000
LARGE: dict[str, Any] = {
    "rounds": 2,
    "devices": {"count": 3, "quorum": 3},
    "problem": {"kind": "quadratic", "dimension": MODEL_BYTES // 8},
    "step": {"learning_rate": 0.01},
}
SMALL = LARGE | {"problem": {"kind": "quadratic", "dimension": 10}}
HALF = {"kind": "random-sparsification", "keep": 0.5, "index": "common"}
# Less than any model or reply, so that no round could finish without resuming.
LIMIT = 700_000


@pytest.fixture(autouse=True)
def _reconnect_quickly(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reconnect, "_LONGEST_PAUSE_S", 0.2)


def undisturbed(tables: dict[str, Any]) -> str:
    *_, (state, _) = simulate(prepare(read_experiment(tables)))
    return model_sha256(state.model)


@pytest.mark.long
@pytest.mark.parametrize(
    ("way", "changes", "tells_server"),
    [
        ("down", {}, True),
        ("up", {}, True),
        ("up", {"estimator": {"kind": "ef21"}}, False),
        ("down", {"rounds": 3, "downlink": {"bits": 32}}, False),
        ("down", {"compressor": HALF, "downlink": {"delta": True}}, True),
    ],
)
def test_transfers_continue_from_their_offset(
    tmp_path: Path, way: str, changes: dict[str, Any], tells_server: bool
) -> None:
    with (
        loopback_server(LARGE | changes, tmp_path) as server,
        server.devices((1, 2)),
        breaking_link(server.address, {way: LIMIT}, tells_server=tells_server) as link,
    ):
        device = server.connect((0,), address=link.address)
        summary = server.finish()
        device.cancel()

    assert link.breaks >= 2
    assert summary["model_sha256"] == undisturbed(LARGE | changes)
    assert summary["faults"]["by_device"] == {}


class Computations:
    """Holds the first computation of device 0 until the test releases it."""

    def __init__(self) -> None:
        self.rounds: list[int] = []
        self.release = Event()

    def __call__(self, group: Any, assignment: Any, *arguments: Any) -> Any:
        if group.devices == (0,):
            self.rounds.append(assignment.round)
            assert self.release.wait(PATIENCE_S)
        return device_messages(group, assignment, *arguments)


@pytest.fixture
def computations(monkeypatch: pytest.MonkeyPatch) -> Iterator[Computations]:
    monkeypatch.setattr(stream, "device_messages", held := Computations())
    yield held
    held.release.set()


def test_a_device_reconnects_while_it_computes(tmp_path: Path, computations: Computations) -> None:
    with (
        loopback_server(SMALL, tmp_path) as server,
        server.devices((1, 2)),
        breaking_link(server.address) as link,
    ):
        device = server.connect((0,), address=link.address)
        wait_until(lambda: bool(computations.rounds), "the computation")
        link.break_now()
        wait_until(lambda: server.count("ready") == 3, "the reconnect")
        computations.release.set()
        summary = server.finish()
        device.cancel()

    assert computations.rounds == [0, 1]
    assert summary["model_sha256"] == undisturbed(SMALL)


@pytest.mark.long
def test_a_restarted_server_gets_no_reply_to_the_former_one(
    tmp_path: Path, computations: Computations
) -> None:
    other = SMALL | {"problem": SMALL["problem"] | {"dimension": 11}}
    with loopback_server(SMALL, tmp_path / "first") as first, first.devices((0,), (1, 2)):
        wait_until(lambda: bool(computations.rounds), "the computation")
        first.stop()
        with loopback_server(other, tmp_path / "second", listen=first.address) as second:
            computations.release.set()
            summary = second.finish()

    assert computations.rounds == [0, 0, 1]
    assert summary["model_sha256"] == undisturbed(other)


def test_a_computing_device_tells_the_server(
    tmp_path: Path, computations: Computations, monkeypatch: pytest.MonkeyPatch
) -> None:
    working = Event()
    monkeypatch.setattr(pending_reply, "_WORKING_INTERVAL_S", 0.01)
    monkeypatch.setattr(
        "comlad_server.network.connections.dispatch.Dispatcher.working", lambda *_: working.set()
    )
    with loopback_server(SMALL, tmp_path) as server, server.devices((0,), (1, 2)):
        assert working.wait(PATIENCE_S)
        computations.release.set()
        summary = server.finish()

    assert summary["faults"]["by_device"] == {}
