"""The auditor: a round hook that samples replies, verifies them, and bans devices.

Round t is audited while the devices compute round t + 1. The device's reply to round t + 1 is
therefore the first one that is dropped. `Rollback` removes its earlier wrong replies.

Asynchronous rounds draw among all cached updates that have not been audited yet. Drawing among the
new replies would give a slow attacker its full weight, but only a few audits.
"""

from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Literal, NamedTuple

from numpy.random import Generator

from comlad.audit._commitments import EMPTY_DIGEST, Case, RawReplies, SentReply, state_digest
from comlad.audit._settings import Audit, Draw, needs_commitments
from comlad.audit._verifier import Verdict, Verifier
from comlad.compression import Buffer
from comlad.errors import MessageError
from comlad.estimators import LAST_MODEL, StateVectors, Vector
from comlad.method import Method, model_checksum
from comlad.rng import Purpose, RandomStream, device_generator, restart, run_generator
from comlad.rounds import Cohort, HookState, Roster, RoundHook, RoundPlan, ServerState, array_digest
from comlad.runs import AuditRecord, Finding


class StateRequest(NamedTuple):
    """A request for the private state of a device, identified by its digest."""

    device: int
    digest: bytes


@dataclass(eq=False)
class RoundAudit:
    """The audits of a closed round. The auditor sets `record` when it concludes them."""

    verifier: Verifier
    plan: RoundPlan
    sent: Mapping[int, SentReply]  # all replies, by device id
    pending: list[Case]  # the replies that were drawn, and have no verdict yet
    scale: float

    def __post_init__(self) -> None:
        self.verdicts: dict[int, tuple[Case, Verdict]] = {}  # by device id
        self.unanswered: list[int] = []
        # By device id: a search for its first wrong earlier reply, and the round that it found.
        self.lookbacks: dict[int, Callable[[], int | None]] = {}
        self.first_wrong: dict[int, int] = {}
        self.state_bytes = 0
        self.record: AuditRecord | None = None

    @property
    def is_complete(self) -> bool:
        return not (self.pending or self.lookbacks)

    def wanted(self) -> list[StateRequest]:
        """The states that the next call of `compute` needs."""
        requests = map(_request, self.pending)
        return [request for request in requests if request.digest not in (b"", EMPTY_DIGEST)]

    def compute(self, states: Mapping[int, StateVectors | None]) -> None:
        """Verify the replies, given the `wanted` states by device id. This may run in a thread.

        A state is None if its upload failed. The audit of a device that has no entry is dropped.
        """
        cases = self.pending
        self.pending = []
        for device in sorted(self.lookbacks):
            if (round := self.lookbacks.pop(device)()) is not None:
                self.first_wrong[device] = round
        for case in cases:
            device, digest = _request(case)
            opened = case
            if digest:
                if (state := {} if digest == EMPTY_DIGEST else states.get(device)) is None:
                    self.unanswered += [device] if device in states else []
                    continue
                self.state_bytes += sum(vector.nbytes for vector in state.values())
                is_first = case.before is None
                opened = replace(case, before=state) if is_first else replace(case, after=state)
            verdict = self.verifier.verify(opened, self.scale)
            self.scale = verdict.scale
            if verdict.needs_after:
                self.pending.append(opened)
            else:
                self.verdicts[device] = opened, verdict

    def digests(self) -> tuple[str, tuple[str, ...]]:
        """The SHA-256 of the model and of each reply, as in `AuditRecord`."""
        sent = self.sent
        devices = range(len(self.plan.tasks))
        replies = tuple([sent[device].digest() if device in sent else "" for device in devices])
        return array_digest(self.plan.model).hex(), replies


def _request(case: Case) -> StateRequest:
    return StateRequest(case.device, case.sent.before if case.before is None else case.sent.after)


class Auditor(RoundHook):
    """Audits the rounds of a run; raises ConfigError if its replies cannot be recomputed."""

    name = "audit"
    replies: RawReplies  # of the open round
    audit: RoundAudit  # of the last closed round

    def __init__(
        self,
        settings: Audit,
        method: Method,
        roster: Roster,
        *,
        rounds: int,
        start: ServerState,
        saved: HookState | None = None,
    ) -> None:
        self.settings = settings
        self.method = method
        self.rounds = rounds
        self.planned_rounds = rounds  # T; a late failed audit extends `rounds` beyond it
        self.roster = roster
        self.discarded = start.discarded
        self.heterogeneous = {*(settings.heterogeneous or ())}  # a server adds to this set
        self.verifier = Verifier(method, self.heterogeneous)
        self.has_commitments = needs_commitments(method.state)
        key = run_generator(method.seed, RandomStream.AUDIT).bytes(16)
        seeded = device_generator(key, Purpose.SAMPLING, 0)
        # Returns the generator for a round's draw. A server replaces it with a secret one.
        self.generator: Callable[[int], Generator] = partial(restart, seeded, key, Purpose.SAMPLING)
        self.forced: Collection[int] | None = None  # replaces the draw when a run is replayed
        values, arrays = saved or ({"scale": self.verifier.first_scale(start)}, {})
        self.scale: float = values["scale"]  # as in `Verdict`
        # The S to which a rollback returns once the audit of its round is concluded. Otherwise a
        # discarded model with huge gradients would widen the tolerance for good.
        self.restored_scale: float | None = None
        self.heterogeneous.update(values.get("heterogeneous", ()))
        # By id of a device with a finding, the rounds of its last `forgive` passed audits.
        self._passed = {int(i): list[int](each) for i, each in values.get("passed", {}).items()}
        # By device id, the digest of its private state after its last accepted reply, followed by
        # the digest of the replacement if it has lost that state since.
        self.committed: Mapping[int, tuple[bytes, ...]] = {
            int(device): tuple(map(bytes.fromhex, digests))
            for device, digests in values.get("committed", {}).items()
        }
        # The last step's model as sent, for estimators whose only state is that model.
        self._last_model: Vector | None = arrays.get("last_model")
        self._unaudited: dict[int, Case] = {}  # the cached updates, by device id
        for device, (own, names) in values.get("unaudited", {}).items():
            own_arrays = {name: arrays[f"{device}/{name}"] for name in names}
            self._unaudited[int(device)] = Case.join(int(device), own, own_arrays)
        self.findings: list[Finding] = []
        self.add(Finding(*finding) for finding in values.get("findings", ()))
        self._recorded = len(self.findings)

    def opened(self, plan: RoundPlan, state: ServerState, cohort: Cohort) -> RoundPlan:
        if plan.sent is not None:  # a device with a corrupted model would look Byzantine
            plan = replace(plan, checksum=model_checksum(plan.model))
        committed = self.committed if self.has_commitments else None
        estimator = self.method.estimator
        self.replies = RawReplies(estimator, plan, cohort, state.estimator_states, committed)
        return plan

    def received(self, device: int, values: Buffer, indices: bytes) -> bytes:
        return self.replies.add(device, values, indices)

    def closing(self) -> bool:
        round = self.replies.plan.round
        settings = self.settings
        alert_start = self.findings[-1].round + 1 if self.findings else 0
        if settings.alert and round < alert_start + settings.alert:
            settings = replace(settings, per_round=max(settings.per_round or 0, 1))
        self._draw = Draw(settings, self.rounds - round - 1, self.generator(round))
        return self._draw.needs_distances

    def closed(self, state: ServerState, distances: Mapping[int, float]) -> None:
        replies = self.replies
        sent = self.replies.sent
        self.discarded = state.discarded
        cached = state.cache.updates if replies.plan.max_staleness else {}
        known = {i: case for i, case in self._unaudited.items() if i in cached}
        known |= {i: self.case(i, sent[i]) for i in sent if i in cached}
        candidates = sent.keys() | known.keys()
        drawn = self._draw.devices(candidates, distances) if self.forced is None else self.forced
        cases = [known.get(i) or self.case(i, sent[i]) for i in drawn if i in candidates]
        self._unaudited = {i: known[i] for i in known.keys() - set(drawn)}
        if replies.plan.last_accepted is not None:
            self._follow_states(sent, state)
        self.audit = RoundAudit(self.verifier, replies.plan, sent, cases, self.scale)

    def record(self) -> Mapping[str, Any]:
        return {"audit": self.audit.record}

    def state(self) -> HookState:
        committed = {str(i): [*map(bytes.hex, each)] for i, each in self.committed.items()}
        values = {"scale": self.scale, "findings": [*self.findings], "committed": committed}
        values["heterogeneous"] = sorted(self.heterogeneous)
        values["passed"] = {str(i): each for i, each in self._passed.items()}
        arrays = {} if self._last_model is None else {"last_model": self._last_model}
        unaudited = {}
        for device, case in self._unaudited.items():
            own, own_arrays = case.split(self.method.coding)
            unaudited[str(device)] = own, [*own_arrays]
            arrays |= {f"{device}/{name}": array for name, array in own_arrays.items()}
        return HookState({**values, "unaudited": unaudited}, arrays)

    def conclude(self, shared_certificates: Mapping[int, Collection[int]] | None = None) -> None:
        """Add the findings of the completed `audit`, and set its record.

        `shared_certificates` maps a device to all devices that would be banned with it.
        """
        audit = self.audit
        round = self.audit.plan.round
        self.scale = audit.scale if self.restored_scale is None else self.restored_scale
        self.restored_scale = None
        for device, (_, verdict) in audit.verdicts.items():
            if verdict.reason:
                self._strike(device, round, "wrong", verdict.reason)
            elif any(finding.device == device for finding in self.findings):
                passed = [*self._passed.get(device, ()), round]
                self._passed[device] = passed[-self.settings.forgive :]
        for device, first in audit.first_wrong.items():
            if device not in self.roster.banned:
                reason = f"its reply in round {first} was wrong, or followed from a forged state"
                self.add([Finding(device, round, "earlier", reason)])
        for device in audit.unanswered:
            self._strike(device, round, "unanswered", "it did not send its estimator state")
        for finding in self.findings[self._recorded :]:
            if finding.out and shared_certificates:
                self.ban_with(finding, shared_certificates.get(finding.device, ()))
        new = tuple(self.findings[self._recorded :])
        self._recorded = len(self.findings)
        audited = tuple(sorted(audit.verdicts))
        audit.record = AuditRecord(audited, new, audit.state_bytes, *audit.digests())

    def add(self, findings: Iterable[Finding]) -> None:
        """Apply findings, which may come from a recorded run. New ones enter the next record."""
        for finding in findings:
            if finding not in self.findings:
                self.findings.append(finding)
            if finding.out:
                self.roster.ban(finding.device, finding.description, finding.round + 1)
            self.roster.evict(finding.device, finding.round + 1)
            # Extend the run after a warning too; otherwise a device could attack late and withhold
            # its state.
            self.rounds = max(self.rounds, finding.round + 1 + self.settings.added_rounds)

    def ban_with(self, finding: Finding, devices: Iterable[int]) -> None:
        """Ban the devices that share the certificate of a banned device."""
        reason = f"it has the same certificate as device {finding.device}"
        others = [device for device in devices if device not in self.roster.banned]
        self.add(Finding(device, finding.round, "key", reason) for device in others)

    def restart(self, findings: Iterable[Finding]) -> None:
        """Add a server's findings from before its restart, which may postdate its checkpoint."""
        self.add(findings)
        if self._last_model is not None:  # the server no longer knows which devices lost this model
            self.committed = dict.fromkeys(self.committed, (EMPTY_DIGEST,))

    def case(self, device: int, sent: SentReply) -> Case:
        """A reply in the open round, together with the server's knowledge of the device's state."""
        replies = self.replies
        assignment = self.replies.plan_of(device).assignment_for([device])
        steps = [replies.cohort.steps.get(device, 0)]
        most = self.method.local.settings.steps
        replicated = self.method.estimator.replicated if replies.has_state(device) else ()
        known = {name: replies.states[device][name] for name in replicated}
        case = Case(device, assignment.with_steps(steps, most), sent, known)
        if self._last_model is None or not replies.has_state(device):
            return case
        # With Byz-VR-MARINA, a device that has lost the last model compresses zeros.
        if device in replies.cohort.recovered or EMPTY_DIGEST in self.committed.get(device, ()):
            with suppress(MessageError):
                if not self.verifier.read(case).values.any():
                    return case
        return replace(case, known={LAST_MODEL: self._last_model})

    def _strike(
        self, device: int, round: int, kind: Literal["wrong", "unanswered"], reason: str
    ) -> None:
        earlier = [finding for finding in self.findings if finding.device == device]
        if any(finding.round == round for finding in earlier):  # the round is being repeated
            return
        # Passed audits clear a strike, not time: a rarely drawn device could withhold forever.
        passed = self._passed.get(device, [])
        if kind == "unanswered" and len(passed) == self.settings.forgive:
            # Strikes that have extended the run stay, or a device could extend it forever.
            closing_start = self.planned_rounds + self.discarded - self.settings.closing
            cleared = min(passed[0], closing_start - 1)
            earlier = [finding for finding in earlier if finding.round > cleared]
        count = 1 + sum(finding.kind == kind for finding in earlier)
        limit = self.settings.strikes if kind == "wrong" else self.settings.unanswered
        reason += f" ({count} of {limit} times)" if limit > 1 else ""
        self.add([Finding(device, round, kind, reason, count >= limit)])

    def _follow_states(self, sent: Mapping[int, SentReply], state: ServerState) -> None:
        """Note the state from which each device must continue."""
        replies = self.replies
        committed = dict(self.committed)
        for device in filter(replies.has_state, replies.cohort.recovered):
            recovered = state_digest(replies.recovered_state(device))
            committed[device] = *committed.get(device, ())[:1], recovered
        for device, accepted in state.last_accepted.items():
            if accepted.next_round == state.round:
                committed[device] = (sent[device].after,)
                if self.method.estimator.uses_last_model and not self.has_commitments:
                    self._last_model = replies.plan.model
        self.committed = committed
