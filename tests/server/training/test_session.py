"""A whole run as the server's session, with replies in any order."""

from collections.abc import Sequence
from typing import Any

import pytest
from support.reply_samples import reply_to
from support.samples import FLOAT64, fresh_rng, small
from support.summaries import VERSIONS, session_summary

from comlad.errors import RoundError
from comlad.experiment.toml_tables import read_experiment
from comlad.rounds.device import device_messages
from comlad.rounds.evaluation import EARLY_ROUNDS
from comlad.rounds.roles import process_groups
from comlad.rounds.states import DeviceStates
from comlad_cli.engines.inprocess.simulation import Simulation
from comlad_server.records.round_record import RoundRecord
from comlad_server.records.summary import EngineSummary, StorageSummary
from comlad_server.setup.prepare import prepare
from comlad_server.setup.prepared import PreparedRun
from comlad_server.training.session import Session

pytestmark = pytest.mark.central

ROBUST = {"kind": "trimmed-mean", "before": [{"kind": "nnm"}]}


def run(
    prepared: PreparedRun, per_process: int = 1, arrival: int = 0, missing: Sequence[int] = ()
) -> tuple[dict[str, Any], list[RoundRecord]]:
    """Run an experiment without a network, and return its summary and records.

    Args:
        prepared: The experiment.
        per_process: The number of devices per process.
        arrival: Seed of the order in which processes reply.
        missing: Devices whose processes never reply.
    """
    experiment = prepared.experiment
    honest, byzantine = process_groups(experiment.devices, experiment.seed, per_process)
    processes = [*honest, *byzantine]
    rng = fresh_rng(arrival)
    session = Session(prepared)
    group = prepared.device_group()
    states: DeviceStates = {}
    records = []
    while not session.progress.is_over:
        opened = session.open_round()
        assignment = opened.plan.assignment_for(group.devices)
        payloads, states = device_messages(group, assignment, states)
        for devices in (processes[i] for i in rng.permutation(len(processes))):
            opened.broadcast.count_simulated([devices], {}, opened.byte_count)
            if not set(devices) & set(missing):
                reply = reply_to(assignment, [payloads[device] for device in devices])
                assert opened.inbox.receive(devices, reply) == []
        records.append(session.progress.record(session.close_round(opened)))
    return session_summary(session), records


EXPERIMENTS: dict[str, dict[str, Any]] = {
    "regression": {"aggregator": ROBUST},
    "redrawn Byzantine devices": {"devices": {"count": 9, "byzantine": 4, "redraw": True}},
    "a chain under a common mask": {
        "compressor": [
            {"kind": "random-sparsification", "keep": 4, "index": "common"},
            {"kind": "qsgd", "levels": 4},
        ],
    },
}


@pytest.mark.parametrize("changes", EXPERIMENTS.values(), ids=EXPERIMENTS)
def test_gives_the_same_run_in_any_order_and_process(changes: dict[str, Any]) -> None:
    summary, records = run(small(**changes))

    assert run(small(**changes), arrival=1) == (summary, records)
    again, _ = run(prepare(read_experiment(summary["experiment"])), per_process=2)
    assert again["model_sha256"] == summary["model_sha256"]
    assert again["bytes"]["up"]["payload"] == summary["bytes"]["up"]["payload"]
    other, _ = run(small("seed=2", **changes))
    assert other["model_sha256"] != summary["model_sha256"]


def test_shares_the_broadcast_between_the_devices_of_a_process() -> None:
    alone, _ = run(small("devices.byzantine=0"), per_process=1)
    together, _ = run(small("devices.byzantine=0"), per_process=5)

    assert together["bytes"]["down"]["payload"] * 5 == alone["bytes"]["down"]["payload"]
    assert together["bytes"]["down"]["message"] < alone["bytes"]["down"]["message"] / 3


def test_counts_bytes_by_round_and_device() -> None:
    summary, records = run(small("rounds=10"))

    # Ten rounds of five devices. Up: four values of 4 bytes and a bitmap of 1 byte; down: six
    # float64 and five indices of 1 byte.
    assert summary["bytes"]["up"]["payload"] == 10 * 5 * (4 * 4 + 1)
    assert summary["bytes"]["down"]["payload"] == 10 * 5 * (6 * 8 + 5)
    for direction in ("up", "down"):
        for layer in ("payload", "message"):
            parts = [record.bytes[direction][layer] for record in records]
            assert summary["bytes"][direction][layer] == sum(parts)
            assert summary["bytes"][direction][layer] == sum(summary["devices"][direction][layer])


def test_continues_without_missing_devices() -> None:
    summary, records = run(small(), missing=[3])

    assert summary["rounds"] == 3
    assert [record.participation.missing for record in records] == [{3}] * 3
    assert summary["faults"]["by_device"] == {"3": {"missing": 3, "rejected": 0, "stray": 0}}


def test_keeps_the_model_if_replies_are_too_few() -> None:
    summary, records = run(small(), missing=[0, 1, 2])

    assert summary["loss"]["initial"] == summary["loss"]["final"]
    assert all(record.skipped for record in records)


def test_stops_when_it_diverges() -> None:
    prepared = small(
        "rounds=1000",
        "devices.byzantine=0",
        "step.learning_rate=100",
        compressor=FLOAT64,
    )

    summary, records = run(prepared)

    assert summary["rounds"] == len(records) < 1000
    assert "diverged" in summary["stopped"]
    assert f"round {len(records) - 1}" in summary["stopped"]
    assert summary["loss"]["final"] is None


def test_evaluates_the_model_only_when_that_is_due() -> None:
    everything, _ = run(small("rounds=8"))

    summary, records = run(small("rounds=8", "evaluation.every=3"))

    lines = [record.to_json() for record in records]
    # Every third round and the last round are evaluated. Rounds count from 0.
    assert [line["round"] for line in lines if "loss" in line] == [2, 5, 7]
    assert summary["loss"] == everything["loss"]


def test_reports_the_round_of_the_last_evaluation() -> None:
    session = Session(small("rounds=8", "evaluation.every=3"))

    for _ in range(5):
        record = session.progress.record(session.close_round(session.open_round()))
        if record.metrics:
            loss = record.metrics["loss"]

    summary = session_summary(session)
    assert (summary["rounds"], summary["evaluated"]) == (5, 3)
    assert summary["loss"]["final"] == loss


@pytest.mark.long
def test_learns() -> None:
    changes: dict[str, Any] = {
        "problem": {"kind": "softmax-regression"},
        "compressor": FLOAT64,
        "step": {"learning_rate": 0.5},
    }

    summary, _ = run(small("rounds=60", "devices.byzantine=0", **changes))

    assert summary["accuracy"] > 0.85
    assert summary["loss"]["final"] < 0.7


def test_summarizes_a_run_that_was_stopped_early() -> None:
    session = Session(small())
    session.progress.fail(RoundError("stopped by hand", code="stopped"))

    engine = EngineSummary("processes", 2.5, strangers=1)
    summary = session.result(engine, StorageSummary(VERSIONS)).summary.to_json()

    assert session.progress.is_over
    assert summary["stopped"] == "stopped by hand"
    assert summary["rounds"] == 0


def test_takes_costly_measurements_only_while_it_needs_them() -> None:
    simulation = Simulation(small("rounds=1000", "evaluation.every=1000"))

    rounds = []
    for _ in range(EARLY_ROUNDS + 1):
        rounds.append(simulation.run_round())
        simulation.record(rounds[-1])

    # The first round already shows that more than f devices train.
    assert rounds[0].opened.replies.nonzero
    assert not rounds[1].opened.replies.nonzero
    assert rounds[-2].outcome.norms
    assert not rounds[-1].outcome.norms
