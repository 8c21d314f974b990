"""The time that audits take on the simulated clock, where a device needs one second per round."""

import json
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from scripts.marker_attack import MARKED, marked
from support.overrides import with_assignments
from support.samples import small

from comlad.experiment import read_experiment
from comlad_lab.engines.inprocess import Simulation
from comlad_server.audit import Auditor
from comlad_server.records import AuditRecord, Finding, RoundRecord
from comlad_server.setup import prepare


def audited(*assignments: str, **options: Any) -> Simulation:
    prepared = small(
        *assignments,
        devices={"count": 10, "tolerate": 3},
        aggregator={"kind": "mean"},
        coding=None,
        compressor=None,
        audit={},
        network={"compute_s": 1},
    )
    return Simulation(prepared, **options)


def with_marks(rounds: list[int], *assignments: str) -> Simulation:
    tables = with_assignments(marked(*rounds), assignments)
    return Simulation(prepare(read_experiment(tables)))


def finish(simulation: Simulation) -> list[RoundRecord]:
    records = []
    while not simulation.session.progress.is_over:
        records.append(simulation.record(simulation.run_round()))
    return records


def audits(records: list[RoundRecord]) -> list[AuditRecord]:
    return [record.participation.audit for record in records if record.participation.audit]


def test_default_audits_add_at_most_a_quarter_to_100_rounds() -> None:
    """Only the closing audits take extra time: ten in the last round, and about eight before."""
    seconds = finish(audited("rounds=100"))[-1].simulated_seconds

    assert seconds is not None
    assert 110 <= seconds <= 125


@pytest.mark.parametrize(
    ("setting", "count"),
    [
        ("network.server.compute_s=5", 1),
        ("network.server.compute_s=0.15", 3),
        ("network.server.compute_s=0.01", 10),
        ("network.server.compute_s=0", 10),
        ("network.rtt_ms=4000", 2),
        ("network={rtt_ms=4000}", 1),  # the server's speed is unknown
        ("network.compute_s=[1, 1, 1, 1, 1, 1, 1, 9, 9, 9]", 1),  # a minority sets no budget
    ],
)
def test_fills_half_of_the_idle_time_but_always_audits_once(setting: str, count: int) -> None:
    records = finish(audited("audit.closing=0", setting))

    # The first audit measures the server's speed.
    assert [len(audit.audited) for audit in audits(records)] == [1, count, count]


def test_catches_accomplices_with_one_rollback_and_replays_that() -> None:
    settings = "rounds=20", "devices.byzantine=[2, 5, 8]", "attack.kind=alie", "audit.closing=0"
    simulation = audited(*settings)

    records = finish(simulation)

    (failed,) = [audit for audit in audits(records) if audit.findings]
    assert len(failed.audited) == 3 + 1  # the first honest update ends the follow-up
    (rollback,) = simulation.session.totals.rollbacks
    assert (rollback.devices, rollback.restored) == ([2, 5, 8], 0)
    replay = audited(*settings, participation=[record.participation for record in records])
    assert audits(finish(replay)) == audits(records)


@pytest.mark.parametrize(("attackers", "audits_per_round"), [(3, 0), (2, 1), (1, 1)])
def test_confirmations_replace_audits_only_once_f_devices_are_banned(
    attackers: int, audits_per_round: int
) -> None:
    settings = "rounds=40", f"devices.byzantine={attackers}", "attack.kind=ipm", "audit.closing=0"

    records = finish(audited(*settings))

    caught_in = max(round for round, audit in enumerate(audits(records)) if audit.findings)
    counts = [len(audit.audited) for audit in audits(records[caught_in + 1 :])]
    confirmations = 3 * attackers
    assert counts[: confirmations + 1] == [audits_per_round] * confirmations + [1]


def test_a_ban_for_a_shared_certificate_buys_no_round_without_an_audit() -> None:
    """Device 0 may be honest, so a third attacker may be left."""
    simulation = audited("rounds=40", "devices.byzantine=[2, 5]", "attack.kind=ipm")
    auditor = next(hook for hook in simulation.session.hooks if isinstance(hook, Auditor))
    auditor.sanctions.apply_findings([Finding(0, round=0, kind="key", reason="")])

    records = finish(simulation)

    assert set(simulation.session.coordinator.roster.banned) == {0, 2, 5}
    assert all(audit.audited for audit in audits(records))


def test_confirmations_delay_no_round_of_a_server_with_idle_time() -> None:
    """A round waits 2 s, which suffices for one repetition and its reference gradient."""
    settings = "rounds=20", "devices.byzantine=3", "attack.kind=ipm", "network.rtt_ms=1000"
    simulation = audited(*settings, "audit.closing=0")

    records = finish(simulation)

    (rollback,) = simulation.session.totals.rollbacks
    ends = [record.simulated_seconds or 0 for record in records[rollback.round : -1]]
    assert np.diff(ends) == pytest.approx(2)


def test_recomputes_each_earlier_update_of_a_late_attacker_once() -> None:
    simulation = with_marks([11], "network.compute_s=1")

    records = finish(simulation)

    # The search takes 11 s, after the second in which the devices compute the discarded round.
    caught_at, restored_at = (record.simulated_seconds or 0 for record in records[11:13])
    assert restored_at - caught_at == 1 + 11
    assert not simulation.session.state.model[MARKED].any()


@pytest.mark.parametrize("rounds", [3, 5], ids=["before the attack", "after the ban"])
def test_skips_audited_updates_in_the_search_even_after_a_restart(rounds: int) -> None:
    settings = "rounds=6", "audit.per_round=10", "devices.byzantine=1", "attack.schedule.first=4"
    first = audited(*settings)
    for _ in range(rounds):
        first.record(first.run_round())
    snapshot = first.snapshot()
    snapshot = replace(snapshot, values=json.loads(json.dumps(snapshot.values)))
    resumed = audited(*settings, snapshot=snapshot)

    finish(resumed)

    (rollback,) = resumed.session.totals.rollbacks
    assert (rollback.restored, rollback.recomputed) == (4, 0)


@pytest.mark.parametrize("wrong_rounds", [[11], [5, 8, 11], [0, 11]])
def test_finds_the_first_wrong_update_behind_any_gap(wrong_rounds: list[int]) -> None:
    simulation = with_marks(wrong_rounds)

    finish(simulation)

    (rollback,) = simulation.session.totals.rollbacks
    assert rollback.restored == wrong_rounds[0]
    assert not simulation.session.state.model[MARKED].any()


def test_finds_a_wrong_update_from_before_an_absence() -> None:
    """The same gap arises if a restarted server repeats rounds without a banned device."""
    absence = "network.groups.away={devices=[1], absences=[{from_s=3.5, for_s=6}]}"
    simulation = with_marks([2, 11], "network.compute_s=1", absence)

    records = finish(simulation)

    assert all(1 in record.participation.missing for record in records[4:9])
    assert not simulation.session.state.model[MARKED].any()
