"""The time that audits take on the simulated clock, where a device needs one second per round."""

from typing import Any

import numpy as np
import pytest
from support.audit_samples import auditor_of, finish, with_lies
from support.samples import small

from comlad_cli.engines.inprocess.simulation import Simulation
from comlad_server.records.round_record import AuditRecord, RoundRecord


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


def audits(records: list[RoundRecord]) -> list[AuditRecord]:
    return [record.participation.audit for record in records if record.participation.audit]


def test_only_the_closing_audits_of_the_defaults_take_extra_time() -> None:
    """The last round audits all ten updates. The nine rounds before add about eight audits."""
    ends = [record.simulated_seconds or 0 for record in finish(audited("rounds=16"))]

    assert np.diff(ends[1:6]) == pytest.approx(1, rel=0.05)
    assert 16 + 10 <= ends[-1] <= 16 + 25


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
    settings = "rounds=10", "devices.byzantine=[2, 5, 8]", "attack.kind=alie", "audit.closing=0"
    simulation = audited(*settings)

    records = finish(simulation)

    (failed,) = [audit for audit in audits(records) if audit.findings]
    assert len(failed.audited) == 3 + 1  # the first honest update ends the follow-up
    (rollback,) = simulation.session.totals.rollbacks
    assert (rollback.devices, rollback.restored) == ([2, 5, 8], 0)
    replay = audited(*settings, participation=[record.participation for record in records])
    assert audits(finish(replay)) == audits(records)


@pytest.mark.parametrize(("attackers", "audits_per_round"), [(3, 0), (2, 1)])
def test_confirmations_replace_audits_only_once_f_devices_are_banned(
    attackers: int, audits_per_round: int
) -> None:
    settings = "rounds=12", f"devices.byzantine={attackers}", "attack.kind=ipm", "audit.closing=0"

    records = finish(audited(*settings))

    caught_in = max(round for round, audit in enumerate(audits(records)) if audit.findings)
    counts = [len(audit.audited) for audit in audits(records[caught_in + 1 :])]
    confirmations = 3 * attackers
    assert counts[: confirmations + 1] == [audits_per_round] * confirmations + [1]


def test_confirmations_take_the_idle_time_that_one_audit_leaves() -> None:
    """Three recomputations fit into a round, and a ban needs three."""
    attack = "devices.byzantine=[2]", "attack.kind=ipm", "audit.closing=0"
    simulation = audited(*attack, "rounds=20", "network.server.compute_s=0.15")
    while not auditor_of(simulation).sanctions.findings:
        simulation.run_round()

    counts = []
    for _ in range(3):
        simulation.run_round()
        counts.append(len(auditor_of(simulation).audit.verdicts))

    assert counts == [1, 2, 3]


def test_confirmations_delay_no_round_of_a_server_with_idle_time() -> None:
    """A round waits 2 s, which suffices for one repetition and its reference gradient."""
    settings = "rounds=10", "devices.byzantine=3", "attack.kind=ipm", "network.rtt_ms=1000"
    simulation = audited(*settings, "audit.closing=0")

    records = finish(simulation)

    (rollback,) = simulation.session.totals.rollbacks
    ends = [record.simulated_seconds or 0 for record in records[rollback.round : -1]]
    assert np.diff(ends) == pytest.approx(2)


def test_recomputes_each_earlier_update_of_a_late_attacker_once() -> None:
    simulation = Simulation(with_lies({(1, 3): 1.001}, "audit.closing=1", "network.compute_s=1"))

    records = finish(simulation, until=5)

    # The search takes 3 s, after the second in which the devices compute the discarded round.
    caught_at, restored_at = (record.simulated_seconds or 0 for record in records[3:])
    assert restored_at - caught_at == 1 + 3
