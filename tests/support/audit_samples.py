"""Small audited runs, and the audits of a server whose recomputations follow a script."""

import json
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from functools import cache
from math import inf
from types import SimpleNamespace
from typing import Any, cast

import numpy as np

from comlad.algorithms.attacks import View
from comlad.algorithms.estimators import Vector
from comlad.experiment.toml_tables import read_experiment
from comlad.rounds.plan import ServerState
from comlad_cli.engines.inprocess.simulation import Simulation
from comlad_server.audit.auditor import Auditor
from comlad_server.audit.confirmation import Confirmation
from comlad_server.audit.draw import Draw
from comlad_server.audit.evidence import Case, RawReplies
from comlad_server.audit.round_audit import RoundAudit
from comlad_server.audit.verifier import AuditVerdict
from comlad_server.coordinator import inputs
from comlad_server.records.round_record import RoundRecord
from comlad_server.setup.prepare import prepare
from comlad_server.setup.prepared import PreparedRun
from comlad_server.training.hooks import Compute, Work, Workload
from comlad_server.training.round import plan_round
from support.samples import FLOAT64, fresh_rng, tables


@dataclass(frozen=True)
class Lies:
    """Multiplies the honest update by a factor, which is given by device id and round."""

    factors: Mapping[tuple[int, int], float]

    def __call__(self, view: View) -> Vector:
        return self.factors.get((view.device, view.round), 1.0) * view.honest


def with_lies(
    factors: Mapping[tuple[int, int], float], *assignments: str, **changes: Any
) -> PreparedRun:
    """Four rounds of five devices with f = 2, and without random audits; see `Lies`."""
    attackers = sorted({device for device, _ in factors})
    own = {
        "rounds": 4,
        "devices": {"count": 5, "tolerate": 2, "byzantine": attackers},
        "coding": None,
        "compressor": FLOAT64,
        "aggregator": {"kind": "mean"},
        "attack": {"kind": "zero"} if factors else None,
        "evaluation": {"every": 100},
        "audit": {"per_round": 1e-9, "closing": 0},
    }
    experiment = read_experiment(tables(*assignments, **own | changes))
    return prepare(replace(experiment, attack=Lies(factors)) if factors else experiment)


def finish(simulation: Simulation, until: float = inf) -> list[RoundRecord]:
    """Run and record all remaining rounds, or only those before the round `until`."""
    session = simulation.session
    records = []
    while not session.progress.is_over and session.state.round < until:
        records.append(simulation.record(simulation.run_round()))
    return records


def resume(simulation: Simulation, prepared: PreparedRun) -> Simulation:
    """Continue from a snapshot whose values have passed through JSON, as in a checkpoint."""
    snapshot = simulation.snapshot()
    values = json.loads(json.dumps(snapshot.values, allow_nan=False))
    return Simulation(prepared, snapshot=replace(snapshot, values=values))


def auditor_of(simulation: Simulation) -> Auditor:
    return next(hook for hook in simulation.session.hooks if isinstance(hook, Auditor))


def perform(work: Iterable[Work]) -> None:
    for item in work:
        assert isinstance(item, Compute)
        item.function()


class ScriptedVerifier:
    """A stand-in for `Verifier`.

    Attributes:
        failures: For each device, the number of further recomputations that its reply fails.
        rounding: The devices whose replies pass only with a tolerance.
        calls: The device and the scale of each recomputation, which adds 1 to the scale.
    """

    def __init__(self) -> None:
        self.workload = Workload()
        self.failures = Counter[int]()
        self.rounding: set[int] = set()
        self.calls: list[tuple[int, float]] = []

    def verify(self, case: Case, scale: float) -> AuditVerdict:
        device = case.device
        self.calls.append((device, scale))
        tolerance = 1e-9 if device in self.rounding else 0.0
        if self.failures[device] > 0:
            self.failures[device] -= 1
            return AuditVerdict(scale + 1, "its reply is wrong", tolerance)
        return AuditVerdict(scale + 1, tolerance=tolerance, is_exact=not tolerance)


class ScriptedProbe:
    """A stand-in for `ArithmeticProbe`. `faults` counts each subset's further wrong results."""

    def __init__(self, prepared: PreparedRun) -> None:
        self.local = prepared.method.local
        self.faults = Counter[int]()

    def fingerprint(self, subset: int) -> bytes:
        if self.faults[subset] > 0:
            self.faults[subset] -= 1
            return b"fault %d" % self.faults[subset]
        return b"subset %d" % subset


@cache
def _seven_devices(*assignments: str) -> PreparedRun:
    return with_lies({}, "devices.count=7", *assignments, coding={"tasks": "fixed"})


class ScriptedAudits:
    """The audits of a run with rollback, whose seven devices have their own subsets, and f = 2."""

    def __init__(self, *assignments: str) -> None:
        prepared = _seven_devices(*assignments)
        self.method = prepared.method
        self.coordinator = prepared.coordinator()
        self.verifier = ScriptedVerifier()
        self.probe = ScriptedProbe(prepared)
        self.confirmation = Confirmation(cast("Any", self.verifier), cast("Any", self.probe))
        self.history: Any = SimpleNamespace(is_complete=True)
        self.confirmation.history = self.history

    def audit(
        self, round: int, sampled: Iterable[int], rejected: Collection[int] = ()
    ) -> RoundAudit:
        """Close a round and audit the sampled replies. Device i is at the distance i²."""
        cohort = self.coordinator.open(round)
        plan = plan_round(self.method, ServerState(round, np.zeros(6)))
        replies = RawReplies(plan, cohort, full_steps=1)
        for device in cohort.devices:
            replies.add(device, b"values", b"")
        for device in rejected:
            self.coordinator.handle(inputs.ReplyRejected(device, "invalid"))
        self.coordinator.handle(inputs.ReplyAccepted(sorted(cohort.missing)))
        self.coordinator.close()

        audit = RoundAudit(
            confirmation=self.confirmation,
            replies=replies,
            draw=Draw(per_round=0, closing=0, rounds_left=0, rng=fresh_rng()),
            sampled=list(sampled),
            scale=0.0,
            distances={device: device**2 for device in cohort.devices},
        )
        perform(audit.verification_work())
        return audit
