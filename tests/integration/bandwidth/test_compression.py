"""Dense, sparse and masked replies: the same on both engines."""

from pathlib import Path
from typing import Any

import pytest
from support.clients import new_client
from support.long_cases import long_except
from support.loopback import loopback_server, run_on_loopback
from support.parity import compare_engines, run_simulated
from support.samples import small

from comlad.arrays.patches import add_in_place
from comlad_device.connection.reconnect import Connector
from comlad_server.setup.prepared import PreparedRun

pytestmark = [pytest.mark.central, pytest.mark.integration]

MASKED = {"kind": "random-sparsification", "keep": 20, "index": "seeded", "dtype": "float16"}
RUNS: dict[str, tuple[Any, dict[str, Any]]] = {
    "dense": ({"kind": "qsgd", "levels": 7}, {"dtype": "float32"}),
    "sparse": ([{"kind": "top-k", "keep": 5}, {"kind": "terngrad"}], {"delta": True}),
    "masked": (MASKED, {"dtype": "float32", "delta": True, "permutation": "own"}),
    "updates": (MASKED | {"index": "common"}, {"bits": 2}),
}


@pytest.mark.parametrize("name", long_except(RUNS, "masked"))
def test_gives_the_same_model_and_bytes(tmp_path: Path, name: str) -> None:
    compressor, downlink = RUNS[name]
    prepared = small(
        "devices.count=6",
        "devices.byzantine=2",
        "devices.deadline_s=60",
        "rounds=4",
        problem={"kind": "linear-regression", "dimension": 60},
        compressor=compressor,
        downlink=downlink,
        attack={"kind": "wrong-task"},
    )

    summary = compare_engines(prepared, tmp_path, 3)

    assert summary["faults"]["rejected"] == 0


def with_updates(rounds: int) -> PreparedRun:
    """Rounds wait for all devices; a model has 8,000 bytes, an update 266."""
    return small(
        rounds=rounds,
        devices={"count": 5, "deadline_s": 60},
        attack=None,
        problem={"kind": "quadratic", "dimension": 1000},
        compressor={"kind": "identity"},
        downlink={"bits": 2},
    )


def test_a_device_with_a_wrong_model_is_sent_the_right_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    errors = iter([1e-9])

    def add_wrongly(model: Any, *change: Any) -> None:
        add_in_place(model, *change)
        model += next(errors, 0)

    monkeypatch.setattr("comlad_device.connection.round_decoder.add_in_place", add_wrongly)

    summary = run_on_loopback(with_updates(4), tmp_path / "wrong", per_process=5)

    expected = run_simulated(with_updates(4), tmp_path / "right", per_process=5)
    assert summary["model_sha256"] == expected["model_sha256"]
    # One more message has the full model of 1,000 float64 values, and a permutation of 5 bytes.
    assert summary["bytes"]["down"]["payload"] == expected["bytes"]["down"]["payload"] + 8005


@pytest.mark.long
def test_devices_keep_their_model_when_the_server_is_resumed(tmp_path: Path) -> None:
    def to_latest_server(_: str, keys: Path | None, timeout_s: float | None) -> Connector:
        return Connector(server.address, keys, timeout_s)

    client = new_client("", tuple(range(5)), connector=to_latest_server)

    for rounds in (2, 4):
        with loopback_server(with_updates(rounds), tmp_path, resume=True) as server:
            server._start(client.run()).result(60)
            summary = server.finish()

    expected = run_simulated(with_updates(4), tmp_path / "simulated", per_process=5)
    assert summary["model_sha256"] == expected["model_sha256"]
    assert summary["bytes"]["down"]["payload"] == 3 * 266 + 4 * 5  # with the permutations
