"""Estimator states at the server and at devices whose replies or processes are lost."""

import signal
from collections.abc import Collection
from pathlib import Path
from typing import Any

import pytest
from support.cluster import PATIENCE_S, SAFE_DEADLINE_S, devices, read_rounds, wait_until
from support.loopback import LoopbackServer, loopback_server
from support.parity import replay

import comlad
from comlad.experiment.toml_tables import read_experiment
from comlad_server.records.round_record import model_sha256
from comlad_server.setup.prepare import prepare

pytestmark = pytest.mark.integration


def tables(**devices: Any) -> dict[str, Any]:
    """An experiment whose estimator has a state; the test stops it."""
    return {
        "name": "dm21",
        "rounds": 10**6,
        "devices": {"count": 6, "byzantine": [4, 5]} | devices,
        "problem": {"kind": "logistic-regression", "split": "dirichlet"},
        "coding": {"tasks": "fixed"},
        "sampling": {"batch_size": 1},
        "estimator": {"kind": "byz-vr-dm21"},
        "compressor": {"kind": "top-k", "keep": 0.1},
        "aggregator": {"kind": "trimmed-mean", "before": [{"kind": "nnm"}]},
        "attack": {"kind": "sign-flip"},
        "step": {"learning_rate": 0.5},
    }


def last_missing(server: LoopbackServer) -> Collection[int] | None:
    """Devices missing in the last round; None before that."""
    return server.rounds()[-1].participation.missing if server.rounds() else None


@pytest.mark.long
def test_a_late_device_reverts_to_its_last_accepted_state(tmp_path: Path) -> None:
    experiment = tables(quorum=5, deadline_s=SAFE_DEADLINE_S)

    with (
        loopback_server(experiment, tmp_path) as server,
        server.devices([0, 1, 2], [4, 5]),
        devices(server.address, 3) as (late,),
    ):
        for _ in range(2):
            wait_until(lambda: last_missing(server) == set(), "a round with it")
            late.send_signal(signal.SIGSTOP)
            wait_until(lambda: last_missing(server) == {3}, "a round without it")
            late.send_signal(signal.SIGCONT)
        wait_until(lambda: last_missing(server) == set(), "its return")
        summary = server.stop()

    faults = summary["faults"]["by_device"]
    assert list(faults) == ["3"]
    assert faults["3"]["missing"] >= 2
    assert summary["model_sha256"] == replay(experiment, server.out, summary["rounds"])


def test_a_restarted_device_fetches_its_state_from_the_server(tmp_path: Path) -> None:
    experiment = tables(quorum=6, deadline_s=PATIENCE_S)

    with loopback_server(experiment, tmp_path) as server, server.devices([0, 1, 2], [4, 5]):
        with server.devices([3]):
            wait_until(lambda: len(server.rounds()) > 20, "some rounds")
        closed = len(server.rounds())
        with server.devices([3]):
            wait_until(lambda: len(server.rounds()) > closed + 20, "further rounds")
            summary = server.stop()

    dimension = prepare(read_experiment(experiment)).objective.dimension
    payloads = [record["devices"]["down"]["payload"][3] for record in read_rounds(server.out)]
    usual = 8 * dimension  # the model
    # The state, and the broadcast again if the first client had received it.
    assert sorted(set(payloads)) in (
        [usual, usual + 8 * dimension],
        [usual, 2 * usual + 8 * dimension],
    )
    recovered = [record.get("recovered") for record in read_rounds(server.out)]
    assert recovered == [[3] if payload > usual else None for payload in payloads]
    assert recovered.count([3]) == 1
    assert summary["faults"]["rejected"] == 0
    assert summary["loss"]["final"] < summary["loss"]["initial"]
    assert summary["model_sha256"] == replay(experiment, server.out, summary["rounds"])


@pytest.mark.long
@pytest.mark.parametrize("estimator", ["byz-dm21", "byz-vr-dm21"])
def test_a_killed_device_resumes_from_its_mapped_states(estimator: str, tmp_path: Path) -> None:
    # Above 4 MiB, a state maps a file, and both sides work in blocks.
    experiment = {
        "rounds": 10**6,
        "devices": {"count": 3, "tolerate": 1, "quorum": 3, "deadline_s": PATIENCE_S},
        "problem": {"kind": "quadratic", "dimension": 600_000},
        "preset": "byz-dm21",
        "estimator": {"kind": estimator},
        "step": {"learning_rate": 0.1},
    }
    options = ("--state", tmp_path / "state")

    with loopback_server(experiment, tmp_path) as server, server.devices([0, 1]):
        with devices(server.address, 2, options=options) as (first,):
            wait_until(lambda: len(server.rounds()) > 2, "some rounds")
            first.kill()
        closed = len(server.rounds())
        with devices(server.address, 2, options=options):
            wait_until(lambda: len(server.rounds()) > closed + 2, "further rounds")
            summary = server.stop()

    # An uninterrupted run has the same model only if the device's momenta have survived.
    uninterrupted = comlad.run(experiment | {"rounds": summary["rounds"]}, progress=False)
    assert summary["model_sha256"] == model_sha256(uninterrupted.model)
