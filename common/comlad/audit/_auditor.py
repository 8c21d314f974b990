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
from comlad.coordinator import Cohort, Coordinator, events
from comlad.errors import MessageError
from comlad.estimators import LAST_MODEL, StateVectors, Vector
from comlad.method import Method, model_checksum
from comlad.rng import Purpose, RandomStream, device_generator, restart, run_generator
from comlad.rounds import HookState, Plans, RoundHook, RoundPlan, ServerState, array_digest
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
    scale: float  # S, as in `Verdict`

    def __post_init__(self) -> None:
        self.verdicts: dict[int, tuple[Case, Verdict]] = {}  # by device id
        self.unanswered: list[int] = []  # the devices whose state upload failed
        # By device id, a search that returns the round of the device's first wrong earlier reply.
        self.lookbacks: dict[int, Callable[[], int | None]] = {}
        self.first_wrong: dict[int, int] = {}  # the results of the searches that found one
        self.state_bytes = 0  # the total size of the uploaded states
        self.record: AuditRecord | None = None

    @property
    def is_complete(self) -> bool:
        return not (self.pending or self.lookbacks)

    def wanted(self) -> list[StateRequest]:
        """The states that the next call of `compute` needs."""
        requests = [_next_request(case) for case in self.pending]
        return [request for request in requests if request.digest not in (b"", EMPTY_DIGEST)]

    def compute(self, states: Mapping[int, StateVectors | None]) -> None:
        """Run the lookbacks and verify the pending replies. This may run in a thread.

        A reply stays pending if its audit also needs the device's state after the round.

        Args:
            states: The `wanted` states by device id. A state is None if its upload failed. If a
                device has no entry, its audit is dropped.
        """
        cases = self.pending
        self.pending = []

        for device in sorted(self.lookbacks):
            search = self.lookbacks.pop(device)
            wrong_round = search()
            if wrong_round is not None:
                self.first_wrong[device] = wrong_round

        for case in cases:
            self._verify(case, states)

    def _verify(self, case: Case, states: Mapping[int, StateVectors | None]) -> None:
        device, digest = _next_request(case)
        if digest:
            state = {} if digest == EMPTY_DIGEST else states.get(device)
            if state is None:
                if device in states:
                    self.unanswered.append(device)
                return
            self.state_bytes += sum(vector.nbytes for vector in state.values())
            if case.before is None:
                case = replace(case, before=state)
            else:
                case = replace(case, after=state)

        verdict = self.verifier.verify(case, self.scale)
        self.scale = verdict.scale
        if verdict.needs_after:
            self.pending.append(case)
        else:
            self.verdicts[device] = case, verdict

    def digests(self) -> tuple[str, tuple[str, ...]]:
        """The SHA-256 of the model and of each reply, as in `AuditRecord`."""
        reply_digests = [""] * len(self.plan.tasks)
        for device, reply in self.sent.items():
            reply_digests[device] = reply.digest()
        return array_digest(self.plan.model).hex(), tuple(reply_digests)


def _next_request(case: Case) -> StateRequest:
    """Request the state before the reply first, and the state after it second."""
    digest = case.sent.before if case.before is None else case.sent.after
    return StateRequest(case.device, digest)


class Auditor(RoundHook):
    """The round hook that draws replies for auditing, and bans the devices that fail.

    Args:
        settings: The resolved [audit] table.
        method: The method whose replies are recomputed.
        coordinator: The run's coordinator, which the auditor tells about bans.
        rounds: T, the planned number of rounds. The attribute `rounds` grows if a rollback or a
            failed audit near the end extends the run.
        start: The server's state before the first round of this process.
        saved: The result of `state` in a checkpoint; None for a new run.

    Raises:
        ConfigError: The replies of the method cannot be recomputed reliably.
    """

    name = "audit"
    replies: RawReplies  # of the open round
    audit: RoundAudit  # of the last closed round

    def __init__(
        self,
        settings: Audit,
        method: Method,
        coordinator: Coordinator,
        *,
        rounds: int,
        start: ServerState,
        saved: HookState | None = None,
    ) -> None:
        self.settings = settings
        self.method = method
        self.rounds = rounds
        self.planned_rounds = rounds
        self.coordinator = coordinator
        self.discarded = start.discarded
        self.heterogeneous = set(settings.heterogeneous or ())  # a server adds to this set
        self.verifier = Verifier(method, self.heterogeneous)
        self.has_commitments = needs_commitments(method.state)

        key = run_generator(method.seed, RandomStream.AUDIT).bytes(16)
        seeded = device_generator(key, Purpose.SAMPLING, 0)
        # Returns the generator for a round's draw. A server replaces it with a secret one.
        self.generator: Callable[[int], Generator] = partial(restart, seeded, key, Purpose.SAMPLING)
        self.forced: Collection[int] | None = None  # replaces the draw when a run is replayed

        if saved is None:
            saved = HookState({"scale": self.verifier.first_scale(start)}, {})
        self.scale: float = saved.values["scale"]  # S, as in `Verdict`
        # The S to which a rollback returns once the audit of its round is concluded. Otherwise a
        # discarded model with huge gradients would widen the tolerance for good.
        self.restored_scale: float | None = None

        # By device id, the digest of its private state after its last accepted reply, followed by
        # the digest of the replacement if it has lost that state since.
        self.committed: Mapping[int, tuple[bytes, ...]] = {}
        self.findings: list[Finding] = []
        # By id of a device with a finding, the rounds of its last `forgive` passed audits.
        self._passed: dict[int, list[int]] = {}
        # The last step's model as sent, for estimators whose only state is that model.
        self._last_model: Vector | None = None
        self._unaudited: dict[int, Case] = {}  # the cached updates, by device id
        self._restore(saved)
        self._recorded_count = len(self.findings)  # the findings that are already in a record

    def _restore(self, saved: HookState) -> None:
        values, arrays = saved
        self.heterogeneous.update(values.get("heterogeneous", ()))
        self._last_model = arrays.get("last_model")

        for device, passed_rounds in values.get("passed", {}).items():
            self._passed[int(device)] = list(passed_rounds)

        committed = {}
        for device, digests in values.get("committed", {}).items():
            committed[int(device)] = tuple(bytes.fromhex(digest) for digest in digests)
        self.committed = committed

        for device, (case_values, array_names) in values.get("unaudited", {}).items():
            case_arrays = {name: arrays[f"{device}/{name}"] for name in array_names}
            self._unaudited[int(device)] = Case.join(int(device), case_values, case_arrays)

        self.add(Finding(*fields) for fields in values.get("findings", ()))

    def opened(
        self, plan: RoundPlan, state: ServerState, cohort: Cohort, earlier_plans: Plans
    ) -> RoundPlan:
        if plan.sent is not None:  # a device with a corrupted model would look Byzantine
            plan = replace(plan, checksum=model_checksum(plan.model))
        self.replies = RawReplies(
            estimator=self.method.estimator,
            plan=plan,
            cohort=cohort,
            earlier_plans=earlier_plans,
            states=state.estimator_states,
            committed=self.committed if self.has_commitments else None,
        )
        return plan

    def received(self, device: int, values: Buffer, indices: bytes) -> bytes:
        return self.replies.add(device, values, indices)

    def closing(self) -> bool:
        """Start the round's draw; return True if it needs the distances from the aggregate."""
        round = self.replies.plan.round
        settings = self.settings
        alert_start = self.findings[-1].round + 1 if self.findings else 0
        if settings.alert and round < alert_start + settings.alert:
            settings = replace(settings, per_round=max(settings.per_round or 0, 1))

        rounds_left = self.rounds - round - 1
        self._draw = Draw(settings, rounds_left, self.generator(round))
        return self._draw.needs_distances

    def closed(self, state: ServerState, distances: Mapping[int, float]) -> None:
        """Draw the replies to audit, and prepare their `audit`."""
        plan = self.replies.plan
        sent = self.replies.sent
        self.discarded = state.discarded

        cached = state.cache.updates if plan.max_staleness else {}
        unaudited = {device: case for device, case in self._unaudited.items() if device in cached}
        for device, reply in sent.items():
            if device in cached:
                unaudited[device] = self.case(device, reply)

        candidates = sent.keys() | unaudited.keys()
        drawn = self.forced
        if drawn is None:
            drawn = self._draw.devices(candidates, distances)

        cases = []
        for device in drawn:
            if device in unaudited:
                cases.append(unaudited[device])
            elif device in sent:
                cases.append(self.case(device, sent[device]))
        not_drawn = unaudited.keys() - set(drawn)
        self._unaudited = {device: unaudited[device] for device in not_drawn}

        if plan.last_accepted is not None:
            self._update_commitments(sent, state)
        self.audit = RoundAudit(
            verifier=self.verifier, plan=plan, sent=sent, pending=cases, scale=self.scale
        )

    def record(self) -> Mapping[str, Any]:
        return {"audit": self.audit.record}

    def state(self) -> HookState:
        committed = {}
        for device, digests in self.committed.items():
            committed[str(device)] = [digest.hex() for digest in digests]

        arrays = {}
        if self._last_model is not None:
            arrays["last_model"] = self._last_model

        unaudited = {}
        for device, case in self._unaudited.items():
            case_values, case_arrays = case.split(self.method.coding)
            unaudited[str(device)] = case_values, list(case_arrays)
            for name, array in case_arrays.items():
                arrays[f"{device}/{name}"] = array

        values = {
            "scale": self.scale,
            "findings": list(self.findings),
            "committed": committed,
            "heterogeneous": sorted(self.heterogeneous),
            "passed": {str(device): rounds for device, rounds in self._passed.items()},
            "unaudited": unaudited,
        }
        return HookState(values, arrays)

    def conclude(self, shared_certificates: Mapping[int, Collection[int]] | None = None) -> None:
        """Add the findings of the completed `audit`, and set its record.

        Args:
            shared_certificates: For each device, all devices that would be banned with it.
        """
        audit = self.audit
        self.scale = audit.scale if self.restored_scale is None else self.restored_scale
        self.restored_scale = None

        self._add_findings_of(audit)
        for finding in self.findings[self._recorded_count :]:
            if finding.out and shared_certificates:
                self.ban_with(finding, shared_certificates.get(finding.device, ()))

        new_findings = tuple(self.findings[self._recorded_count :])
        self._recorded_count = len(self.findings)
        audited = tuple(sorted(audit.verdicts))
        model_digest, reply_digests = audit.digests()
        audit.record = AuditRecord(
            audited=audited,
            findings=new_findings,
            state_bytes=audit.state_bytes,
            model_sha256=model_digest,
            replies_sha256=reply_digests,
        )

    def _add_findings_of(self, audit: RoundAudit) -> None:
        round = audit.plan.round
        for device, (_, verdict) in audit.verdicts.items():
            if verdict.reason:
                self._strike(device, round, kind="wrong", reason=verdict.reason)
            elif any(finding.device == device for finding in self.findings):
                passed = [*self._passed.get(device, ()), round]
                self._passed[device] = passed[-self.settings.forgive :]

        for device, wrong_round in audit.first_wrong.items():
            if device not in self.coordinator.roster.banned:
                reason = (
                    f"its reply in round {wrong_round} was wrong, or followed from a forged state"
                )
                self.add([Finding(device, round, kind="earlier", reason=reason)])

        for device in audit.unanswered:
            self._strike(
                device, round, kind="unanswered", reason="it did not send its estimator state"
            )

    def add(self, findings: Iterable[Finding]) -> None:
        """Apply findings, which may come from a recorded run. New ones enter the next record."""
        for finding in findings:
            if finding not in self.findings:
                self.findings.append(finding)

            next_round = finding.round + 1
            if finding.out:
                self.coordinator.handle(
                    events.Banned(finding.device, finding.description, next_round)
                )
            self.coordinator.handle(events.Evicted(finding.device, next_round))
            # Extend the run after a warning too; otherwise a device could attack near the end and
            # withhold its state.
            self.rounds = max(self.rounds, next_round + self.settings.added_rounds)

    def ban_with(self, finding: Finding, devices: Iterable[int]) -> None:
        """Ban the devices that share the certificate of a banned device."""
        reason = f"it has the same certificate as device {finding.device}"
        others = [device for device in devices if device not in self.coordinator.roster.banned]
        self.add(Finding(device, finding.round, kind="key", reason=reason) for device in others)

    def restart(self, findings: Iterable[Finding]) -> None:
        """Add a server's findings from before its restart, which may postdate its checkpoint."""
        self.add(findings)
        if self._last_model is not None:  # the server no longer knows which devices lost this model
            self.committed = dict.fromkeys(self.committed, (EMPTY_DIGEST,))

    def case(self, device: int, sent: SentReply) -> Case:
        """A reply in the open round, together with the server's knowledge of the device's state."""
        replies = self.replies
        assignment = replies.plan_of(device).assignment_for([device])
        steps = replies.cohort.steps.get(device, 0)
        assignment = assignment.with_steps([steps], self.method.local.settings.steps)
        case = Case(device, assignment, sent, known={})
        if not replies.has_state(device):
            return case

        replicated = self.method.estimator.replicated
        case = replace(case, known={name: replies.states[device][name] for name in replicated})
        if self._last_model is None:
            return case

        # With Byz-VR-MARINA, a device that has lost the last model compresses zeros.
        was_recovered = device in replies.cohort.recovered
        may_lack_model = was_recovered or EMPTY_DIGEST in self.committed.get(device, ())
        if may_lack_model:
            with suppress(MessageError):
                payload = self.verifier.read(case)
                if not payload.values.any():
                    return case
        return replace(case, known={LAST_MODEL: self._last_model})

    def _strike(
        self, device: int, round: int, kind: Literal["wrong", "unanswered"], reason: str
    ) -> None:
        """Add a finding, which bans the device if it reaches the limit for this kind of strike."""
        earlier = [finding for finding in self.findings if finding.device == device]
        if any(finding.round == round for finding in earlier):  # the round is being repeated
            return

        # Strikes do not expire with time, because a rarely drawn device could then withhold its
        # state forever. Only passed audits clear them.
        passed = self._passed.get(device, [])
        if kind == "unanswered" and len(passed) == self.settings.forgive:
            # Strikes that have extended the run stay, or a device could extend it forever.
            closing_start = self.planned_rounds + self.discarded - self.settings.closing
            last_cleared_round = min(passed[0], closing_start - 1)
            earlier = [finding for finding in earlier if finding.round > last_cleared_round]

        count = 1 + sum(1 for finding in earlier if finding.kind == kind)
        limit = self.settings.strikes if kind == "wrong" else self.settings.unanswered
        if limit > 1:
            reason += f" ({count} of {limit} times)"
        self.add([Finding(device, round, kind=kind, reason=reason, out=count >= limit)])

    def _update_commitments(self, sent: Mapping[int, SentReply], state: ServerState) -> None:
        """Record the states from which each device may continue."""
        replies = self.replies
        committed = dict(self.committed)
        for device in replies.recovered_devices():
            last_committed = committed.get(device, ())[:1]
            replacement = state_digest(replies.recovered_state(device))
            committed[device] = (*last_committed, replacement)

        for device, accepted in state.last_accepted.items():
            was_just_accepted = accepted.next_round == state.round
            if was_just_accepted:
                committed[device] = (sent[device].after,)
                if self.method.estimator.uses_last_model and not self.has_commitments:
                    self._last_model = replies.plan.model
        self.committed = committed
