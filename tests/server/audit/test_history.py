"""Audited runs with random lies, compared with a list of the rounds that are part of the model."""

from dataclasses import dataclass
from math import nan

import numpy as np
import pytest
from support.audit_samples import auditor_of, finish, resume, with_lies
from support.samples import fresh_rng

from comlad.algorithms.estimators import Vector
from comlad_cli.engines.inprocess.simulation import Simulation
from comlad_server.records.findings import RollbackRecord
from comlad_server.records.round_record import RoundRecord

# Too small to raise the loss alarm.
LIE = 1.001
ROUNDS = 6
COMMON_MASK = 'compressor={kind="random-sparsification", keep=4, index="common"}'
METHODS = {
    "redrawn tasks": ["coding.load=2"],
    "server state": ["estimator={kind='rosdhb'}", COMMON_MASK, "step.kind=adam"],
    "drawn devices": ["devices.count=7", "devices.per_round=6", "sampling.batch_size=1"],
    "quantized downlink": ["downlink.bits=4", "aggregator.kind=centered-clipping"],
    "local steps": [
        'local={steps=2, optimizer={kind="sgd", learning_rate=1e-5, linear_decay=true}}',
        "local.optimizer.stateless=true",
    ],
}


@dataclass(frozen=True)
class KeptRound:
    round: int
    model: Vector  # before the round
    accepted: set[int]
    audited: set[int]


def expected_rollback(
    kept: list[KeptRound], lies: set[tuple[int, int]], suspects: list[int], round: int
) -> RollbackRecord:
    """Search from the first round on, and recompute only the replies that no audit has seen."""
    recomputed = 0
    for position, entry in enumerate(kept):
        senders = [device for device in suspects if device in entry.accepted]
        attackers = {device for device in senders if (device, entry.round) in lies}
        if not attackers & entry.audited:
            for device in senders:
                recomputed += device not in entry.audited
                if device in attackers:
                    break
        if attackers:
            discarded = len(kept) - position + 1
            return RollbackRecord(round, suspects, recomputed, True, entry.round, discarded)
    return RollbackRecord(round, suspects, recomputed, found=False)


@pytest.mark.parametrize(("seed", "method"), list(enumerate(METHODS)))
def test_removes_exactly_the_rounds_from_the_first_lie_on(seed: int, method: str) -> None:
    rng = fresh_rng(seed)
    factors = {
        (device, round): float(rng.choice([1, LIE, nan], p=[0.65, 0.3, 0.05]))
        for device in (1, 3)
        for round in range(40)
    }
    factors[1, ROUNDS - 1] = LIE  # the last round audits every reply
    lies = {reply for reply, factor in factors.items() if factor != 1}
    audit = {"per_round": 2, "closing": 1}
    prepared = with_lies(factors, *METHODS[method], rounds=ROUNDS, audit=audit)
    simulation = Simulation(prepared)
    kept: list[KeptRound] = []
    suspects: list[int] = []
    records: list[RoundRecord] = []
    length = ROUNDS

    while not simulation.session.progress.is_over:
        if rng.random() < 0.25:
            simulation = resume(simulation, prepared)
        before = simulation.session.state
        records += finish(simulation, until=before.round + 1)
        participation = records[-1].participation
        assert participation.audit is not None

        rollback = expected_rollback(kept, lies, suspects, before.round) if suspects else None
        assert participation.rollback == rollback
        audited = set(participation.audit.audited)
        if rollback and rollback.found:
            position = [entry.round for entry in kept].index(rollback.restored or 0)
            assert np.array_equal(simulation.session.state.model, kept[position].model)
            del kept[position:]
        else:
            accepted = participation.accepted(prepared.method.device_count)
            kept.append(KeptRound(before.round, before.model, accepted, audited))

        suspects = sorted(device for device in audited if (device, before.round) in lies)
        assert sorted(finding.device for finding in participation.audit.findings) == suspects
        discarded = len(records) - len(kept)
        length = max(length, ROUNDS + discarded, before.round + 2 if suspects else 0)
        assert auditor_of(simulation).rounds == length

    assert len(records) == length
    assert any(record.participation.rollback for record in records)
