"""Devices that report what they measure on samples of their own, or that report nonsense."""

import json
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
import pytest
from safetensors.numpy import load_file
from support.cluster import (
    PATIENCE_S,
    SMALL,
    read_rounds,
    run_summary,
    wait_until,
    write_experiment_file,
)
from support.loopback import LoopbackServer, loopback_server
from support.recording import recorded
from support.scripts import table_script
from support.scripts.stranger import Stranger, join, request
from support.summaries import session_summary

from comlad.experiment.toml_tables import read_experiment
from comlad.rounds.evaluation import MetricReport
from comlad.wire.control import encode_report
from comlad_cli.engines.inprocess.simulation import Simulation
from comlad_cli.main import main as comlad
from comlad_server.setup.prepare import prepare
from comlad_server.training.round_phases import ClosedRound, OpenRound, RoundClaims

pytestmark = pytest.mark.integration

EVERY = 10


@pytest.fixture
def files(tmp_path: Path) -> Path:
    """A directory with the samples of three devices."""
    table_script.write_samples(tmp_path, [40, 50, 60])
    return tmp_path


def tables(files: Path, *behaviors: str, **changes: Any) -> dict[str, Any]:
    script = {"command": table_script.command(files, *behaviors)}
    return {
        "name": "reports",
        "rounds": 40,
        "devices": {"count": 3, "deadline_s": PATIENCE_S} | script | changes.pop("devices", {}),
        "problem": table_script.problem(files),
        "evaluation": {"every": EVERY},
        "step": {"learning_rate": 0.1},
        **changes,
    }


def claimed_metrics(out: Path) -> list[dict[str, Any]]:
    lines = read_rounds(out)
    reports = (line.get("claimed", {}).get("reports", {}) for line in lines)
    return [{"device": int(i), **report} for each in reports for i, report in each.items()]


@pytest.mark.long
def test_reports_are_in_all_results_as_claims(
    files: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = write_experiment_file(files, tables(files, "silent:2"))
    out = files / "out"

    claimed = run_summary(file, out)["claimed"]
    comlad(["report", str(out), "--replay"])

    assert claimed.keys() == {"0", "1"}
    metrics = [each for each in claimed_metrics(out) if each["device"] == 1]
    assert [each["round"] for each in metrics] == [*range(0, 40, EVERY)]
    assert metrics[0]["metrics"]["loss"] == pytest.approx(np.log(2))  # of x_0 = 0
    assert claimed["1"]["round"] == 40
    final = table_script.metrics(load_file(out / "model.safetensors")["w"], files, device=1)
    assert claimed["1"]["metrics"] == pytest.approx(final)
    assert "the same model, bit for bit" in capsys.readouterr().out


@contextmanager
def with_stranger(files: Path) -> Iterator[tuple[LoopbackServer, Stranger]]:
    """A server whose device 2 is controlled by the test."""
    prepared = prepare(read_experiment(tables(files, "silent:0", "silent:1", rounds=10**6)))
    with (
        loopback_server(prepared, files) as server,
        server.devices([0], [1]),
        Stranger(server.address) as stranger,
    ):
        stranger.send(join([2]))
        stranger.welcome = stranger.read().welcome
        stranger.send(request(ready={}))
        yield server, stranger


def report_on(round: int, **metrics: float) -> Any:
    part = {"slot": 0, "names": [*metrics], "values": [*metrics.values()]}
    return request(report={"round": round, "parts": [part]})


def status_of(stranger: Stranger) -> tuple[str, str]:
    """The status with which the server ends the stream."""
    return stranger.call.code().name, stranger.call.details()


@pytest.mark.parametrize(
    ("rounds", "metrics", "reason"),
    [
        ([0], {"": 1.0}, "the name of a metric"),
        ([10**6], {"loss": 1.0}, "a Report refers to round 1000000"),
        ([0, 0], {"loss": 1.0}, "round 0"),
    ],
    ids=["without a name", "of the future", "repeated"],
)
def test_a_device_with_an_impossible_report_is_cut_off(
    files: Path, rounds: list[int], metrics: dict[str, float], reason: str
) -> None:
    with with_stranger(files) as (server, stranger):
        assert stranger.welcome.evaluation_every == EVERY
        stranger.read_round()
        for round in rounds:
            stranger.send(report_on(round, **metrics))
        code, details = status_of(stranger)
        closed = len(server.rounds())
        wait_until(lambda: len(server.rounds()) > closed + 5, "rounds without it")

    assert code == "INVALID_ARGUMENT"
    assert reason in details
    # What it sent before is kept, once.
    assert len(claimed_metrics(server.out)) == len(rounds) - 1


def test_the_largest_report_arrives(files: Path) -> None:
    metrics = {f"{i:064}": 0.5 for i in range(32)}
    prepared = prepare(read_experiment(tables(files, devices={"count": 1})))

    with (
        loopback_server(prepared, files) as server,
        Stranger(server.address, [0]) as stranger,
    ):
        plan = stranger.read_round()
        values = bytes(prepared.method.max_payload_bytes)
        stranger.send(encode_report(0, [metrics]))
        parts = [{"slot": 0, "values": values}]
        stranger.send(request(reply={"plan_id": plan.plan_id, "parts": parts}))
        stranger.read_round()
        wait_until(lambda: len(server.rounds()) > 0, "the first round")

    assert [each["metrics"] for each in claimed_metrics(server.out)] == [metrics]


@pytest.mark.parametrize("round", [1, 3])
def test_a_report_cannot_fail_a_run_whose_devices_have_nothing_to_evaluate(round: int) -> None:
    """Audits need no f, so a single attacker would be more than f devices, and all that report."""
    simulation = Simulation(prepare(read_experiment(SMALL | {"rounds": 3, "audit": {}})))
    session = simulation.session
    lie = {0: MetricReport(round, {}, not_finite=("loss",))}
    close_round = session.close_round

    def close_with_lie(opened: OpenRound, claims: RoundClaims) -> ClosedRound:
        if opened.plan.round == round:
            claims = claims._replace(reports=lie)
        return close_round(opened, claims)

    with patch.object(session, "close_round", close_with_lie):
        while not session.progress.is_over:
            simulation.record(simulation.run_round())
    if round == session.progress.rounds:
        session.progress.add_final_reports(lie)

    assert session_summary(session)["verdict"]["kind"] == "trained"


@pytest.mark.long
def test_nothing_about_the_samples_is_sent_without_metrics_or_sample_weights(files: Path) -> None:
    file = write_experiment_file(files, tables(files, "silent:0", rounds=5, devices={"count": 1}))

    summary = run_summary(file, files / "out")

    assert "claimed" not in summary
    assert "claimed" not in json.dumps(read_rounds(files / "out"))


@pytest.mark.long
def test_no_sample_crosses_the_network(files: Path) -> None:
    features, _ = table_script.samples_of(files, 0, slice(None))
    experiment = tables(files, rounds=3, devices={"count": 1})

    with (
        loopback_server(experiment, files) as server,
        recorded(server.address) as (address, sent, received),
    ):
        client = server.connect([0], address=address)
        server.finish()
        client.result(PATIENCE_S)

    model = load_file(server.out / "model.safetensors")["w"]
    assert model[0].tobytes() in received  # shows that the record has plain values
    assert not any(value.tobytes() in sent for value in features.ravel())
    pairs = features.astype(np.float32).reshape(-1, 2)  # four bytes could match by chance
    assert not any(pair.tobytes() in sent for pair in pairs)
