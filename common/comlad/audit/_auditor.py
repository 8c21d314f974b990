"""The audits of a run: those of each round, and the devices that are out.

Round t is audited while the devices compute round t + 1. So a wrong reply stays in the model, and
the reply of its device to round t + 1 is the first that is left out.
"""

from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any, Literal, NamedTuple

from numpy.random import Generator

from comlad.audit._commitments import EMPTY_DIGEST, AuditedReplies, SentReply, state_digest
from comlad.audit._comparison import Vector
from comlad.audit._draw import Draw
from comlad.audit._verifier import Case, Verdict, Verifier
from comlad.engine import RoundPlan, ServerState, array_digest
from comlad.errors import MessageError
from comlad.estimators import LAST_MODEL, StateVectors
from comlad.experiment import Prepared
from comlad.rng import Purpose, Stream, device_generator, restart, run_generator
from comlad.runs import AuditRecord, Finding


@dataclass(frozen=True, slots=True, eq=False)
class Ledger:
    """The auditor's state between two rounds.

    Args:
        scale: S, the largest coordinate of all gradients that it has computed.
        findings: All failed audits.
        committed: By device id, the digest of its private state after its last accepted reply; and,
            if it has lost that state since, of the one that it got in its place.
        last_model: The model of the last step as it was sent, if that is all of a device's state.
    """

    scale: float
    findings: tuple[Finding, ...] = ()
    committed: Mapping[int, tuple[bytes, ...]] = field(default_factory=dict)
    last_model: Vector | None = None

    def to_json(self) -> dict[str, Any]:
        """All but the model as a JSON object."""
        committed = {str(i): [*map(bytes.hex, each)] for i, each in self.committed.items()}
        return {"scale": self.scale, "findings": self.findings, "committed": committed}

    @classmethod
    def from_json(cls, table: Mapping[str, Any], last_model: Vector | None) -> "Ledger":
        """The ledger that `to_json` wrote."""
        committed = {int(i): (*map(bytes.fromhex, of),) for i, of in table["committed"].items()}
        findings = tuple(Finding(*finding) for finding in table["findings"])
        return cls(table["scale"], findings, committed, last_model)


class StateRequest(NamedTuple):
    """The request for the private state of a device that has this digest."""

    device: int
    digest: bytes


class RoundAudit:
    """The audits of a closed round; `record` is set when the auditor has concluded them.

    Args:
        verifier: The run's.
        plan: The round's.
        sent: All replies by device id.
        cases: Those that were drawn.
        scale: S before the round.
    """

    def __init__(
        self,
        verifier: Verifier,
        plan: RoundPlan,
        sent: Mapping[int, SentReply],
        cases: list[Case],
        scale: float,
    ) -> None:
        self.plan, self.sent, self.scale = plan, sent, scale
        self.verdicts: dict[int, tuple[Case, Verdict]] = {}  # by device id
        self.unanswered: list[int] = []
        self.state_bytes = 0
        self.record: AuditRecord | None = None
        self._verifier, self._pending = verifier, cases

    @property
    def is_complete(self) -> bool:
        """True if nothing is left to compute."""
        return not self._pending

    def wanted(self) -> list[StateRequest]:
        """The states that the next call of `compute` needs."""
        requests = map(_request, self._pending)
        return [request for request in requests if request.digest not in (b"", EMPTY_DIGEST)]

    def compute(self, states: Mapping[int, StateVectors | None]) -> None:
        """Verify the replies; may run in another thread.

        Args:
            states: The `wanted` ones by device id; None if a device has failed to send it. The
                audit of a device that is left out is dropped.
        """
        cases, self._pending = self._pending, []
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
            verdict = self._verifier.verify(opened, self.scale)
            self.scale = verdict.scale
            if verdict.needs_after:
                self._pending.append(opened)
            else:
                self.verdicts[device] = opened, verdict

    def digests(self) -> tuple[str, tuple[str, ...]]:
        """The SHA-256 of the model and of each reply, as in `AuditRecord`."""
        sent, devices = self.sent, range(len(self.plan.tasks))
        replies = tuple([sent[device].digest() if device in sent else "" for device in devices])
        return array_digest(self.plan.model).hex(), replies


def _request(case: Case) -> StateRequest:
    return StateRequest(case.device, case.sent.before if case.before is None else case.sent.after)


class Auditor:
    """Audits the rounds of a run, one after the other.

    Args:
        prepared: An experiment with [audit].
        state: The server's state before the next round.
        ledger: That of a run that is resumed.

    Raises:
        ConfigError: The replies of this experiment cannot be repeated.
    """

    def __init__(
        self, prepared: Prepared, state: ServerState, ledger: Ledger | None = None
    ) -> None:
        experiment = prepared.experiment
        assert experiment.audit is not None
        self._prepared, self._table = prepared, experiment.audit
        self._verifier = Verifier(prepared)
        self._key = run_generator(experiment.seed, Stream.AUDIT).bytes(16)
        self._generator = device_generator(self._key, Purpose.SAMPLING, 0)
        self.ledger = ledger or Ledger(self._verifier.first_scale(state))
        self.out: dict[int, Finding] = {}  # by device id
        self.rounds = experiment.rounds  # with those that follow a late catch
        self._recorded = len(self.ledger.findings)
        self.add(self.ledger.findings)

    def replies(
        self, plan: RoundPlan, state: ServerState, recovered: Collection[int]
    ) -> AuditedReplies:
        """The replies to a new round, without the devices that are out."""
        replies = AuditedReplies(self._prepared, plan, state, self.ledger.committed, recovered)
        for device, finding in self.out.items():
            replies.exclude(device, finding.description)
        return replies

    def gone(self, round: int) -> set[int]:
        """The ids of the devices that a server knows to be out when it plans a round."""
        return {device for device, finding in self.out.items() if finding.round != round - 1}

    def draw(self, round: int, rng: Generator | None = None) -> Draw:
        """The draw of a round; without `rng` from the run's seed, so that it repeats."""
        rng = rng or restart(self._generator, self._key, Purpose.SAMPLING, round)
        table, findings = self._table, self.ledger.findings
        if table.alert and round < table.alert + (findings[-1].round + 1 if findings else 0):
            table = replace(table, per_round=max(table.per_round or 0, 1))
        return Draw(table, self.rounds - round - 1, rng)

    def begin(
        self, replies: AuditedReplies, drawn: Iterable[int], state: ServerState
    ) -> RoundAudit:
        """Begin the audits of some devices; `state` is the server's after the round."""
        cases = [self.case(replies, device) for device in drawn if device in replies.sent]
        if replies.plan.last_accepted is not None:
            self._follow_states(replies, state)
        return RoundAudit(self._verifier, replies.plan, replies.sent, cases, self.ledger.scale)

    def conclude(
        self, audit: RoundAudit, same_key: Mapping[int, Collection[int]] | None = None
    ) -> AuditRecord:
        """Add the findings of a complete audit, and set its record.

        Args:
            audit: The round's.
            same_key: By device id, all devices of its key, which are out together.
        """
        round = audit.plan.round
        if audit.scale != self.ledger.scale:
            self.ledger = replace(self.ledger, scale=audit.scale)
        for device, (_, verdict) in audit.verdicts.items():
            if verdict.reason:
                self._strike(device, round, "wrong", verdict.reason)
        for device in audit.unanswered:
            self._strike(device, round, "unanswered", "it did not send its estimator state")
        for finding in self.ledger.findings[self._recorded :]:
            if finding.out and same_key:
                self.exclude_with(finding, same_key.get(finding.device, ()))
        new, self._recorded = self.ledger.findings[self._recorded :], len(self.ledger.findings)
        audited = tuple(sorted(audit.verdicts))
        audit.record = AuditRecord(audited, new, audit.state_bytes, *audit.digests())
        return audit.record

    def add(self, findings: Iterable[Finding]) -> None:
        """Add findings, also of a recorded run; the next record has those that are new."""
        for finding in findings:
            if finding not in self.ledger.findings:
                self.ledger = replace(self.ledger, findings=(*self.ledger.findings, finding))
            if finding.out:
                self.out[finding.device] = finding
            # After a warning, too: else a device could attack at the end and keep its state back.
            self.rounds = max(self.rounds, finding.round + 1 + self._table.closing)

    def exclude_with(self, finding: Finding, devices: Iterable[int]) -> None:
        """Exclude the other devices of the key of one that is out."""
        reason = f"it has the same key as device {finding.device}"
        self.add([Finding(i, finding.round, "key", reason) for i in devices if i not in self.out])

    def restart(self, findings: Iterable[Finding]) -> None:
        """Add what a server has found before it restarted, perhaps after its last checkpoint."""
        self.add(findings)
        if self.ledger.last_model is not None:  # it has forgotten which devices lost that, too
            lost = dict.fromkeys(self.ledger.committed, (EMPTY_DIGEST,))
            self.ledger = replace(self.ledger, committed=lost)

    def _strike(
        self, device: int, round: int, kind: Literal["wrong", "unanswered"], reason: str
    ) -> None:
        earlier = [finding for finding in self.ledger.findings if finding.device == device]
        if any(finding.round == round for finding in earlier):  # the round is run again
            return
        count = 1 + sum(finding.kind == kind for finding in earlier)
        limit = self._table.strikes if kind == "wrong" else self._table.unanswered
        reason += f" ({count} of {limit} times)" if limit > 1 else ""
        self.add([Finding(device, round, kind, reason, count >= limit)])

    def case(self, replies: AuditedReplies, device: int) -> Case:
        """The reply of a device with what the server knows of its state, before `begin`."""
        assignment, ledger = replies.plan.assignment_for([device]), self.ledger
        case = Case(device, assignment, replies.sent[device], replies.replicated_state(device))
        if ledger.last_model is None or not replies.has_state(device):
            return case
        # With Byz-VR-MARINA, a device that has lost the last model compresses zeros.
        if device in replies.recovered or EMPTY_DIGEST in ledger.committed.get(device, ()):
            with suppress(MessageError):
                if not self._verifier.read(case).values.any():
                    return case
        return replace(case, known={LAST_MODEL: ledger.last_model})

    def _follow_states(self, replies: AuditedReplies, state: ServerState) -> None:
        """Note the states from which the devices continue."""
        prepared, ledger = self._prepared, self.ledger
        committed, last_model = dict(ledger.committed), ledger.last_model
        for device in filter(replies.has_state, replies.recovered):
            recovered = state_digest(replies.recovered_state(device))
            committed[device] = *committed.get(device, ())[:1], recovered
        for device, accepted in state.last_accepted.items():
            if accepted.next_round == state.round:
                committed[device] = (replies.sent[device].after,)
                if prepared.experiment.estimator.uses_last_model and not prepared.commitment_bytes:
                    last_model = replies.plan.model
        self.ledger = Ledger(ledger.scale, ledger.findings, committed, last_model)
