"""The audits of one closed round: the sampled replies, and any that a suspicion adds."""

from collections.abc import Callable, Iterator, Mapping, Set
from dataclasses import dataclass
from functools import partial

from comlad_server.audit.confirmation import Confirmation
from comlad_server.audit.draw import Draw, likely_accomplices
from comlad_server.audit.evidence import Case, RawReplies
from comlad_server.audit.verifier import AuditVerdict, Verifier
from comlad_server.records.round_record import AuditRecord
from comlad_server.training.hooks import Compute, Work


@dataclass(eq=False)
class RoundAudit:
    """The audits of a closed round.

    Attributes:
        confirmation: Recomputes the replies.
        replies: All replies of the round.
        draw: Has sampled the replies, and can draw more.
        sampled: The senders of the sampled replies.
        scale: The largest gradient coordinate that the server has computed. The tolerance for
            rounding errors is proportional to it.
        distances: The distance of each update from the aggregate, if these were measured.
        witnesses: The senders of the other replies, until these are audited too.
        failed_witnesses: The senders of those replies, if no reply of the round is correct.
        verdicts: Each audited reply with its verdict, by device id.
        first_wrong_round: Maps a device id to the round of an earlier reply that is wrong.
        record: Set once the auditor has concluded the audits.
    """

    confirmation: Confirmation
    replies: RawReplies
    draw: Draw
    sampled: list[int]
    scale: float
    distances: Mapping[int, float]

    def __post_init__(self) -> None:
        self.plan = self.replies.plan
        self.witnesses = [device for device in self.replies.sent if device not in self.sampled]
        self._accepted = self.replies.cohort.accepted
        self.failed_witnesses: set[int] = set()
        self.verdicts: dict[int, tuple[Case, AuditVerdict]] = {}
        self.first_wrong_round: dict[int, int] = {}
        self.record: AuditRecord | None = None

    @property
    def failed(self) -> list[int]:
        """The devices whose replies have failed their audits."""
        return [device for device, (_, verdict) in self.verdicts.items() if verdict.reason]

    @property
    def unaudited(self) -> Set[int]:
        """The devices whose replies are part of the step, and have not been sampled."""
        return self._accepted & set(self.witnesses)

    @property
    def has_found_wrong_update(self) -> bool:
        """True if a wrong reply is part of the model, so that a rollback would discard this step.

        A rejected reply does not count. Attackers could otherwise sacrifice it as a decoy.
        """
        return bool(self.first_wrong_round) or not self._accepted.isdisjoint(self.failed)

    def acquit(self, device: int) -> None:
        """Withdraw the verdict on a reply that has passed a repetition of its audit."""
        case, _ = self.verdicts[device]
        self.verdicts[device] = case, AuditVerdict(self.scale)

    def verification_work(self) -> Iterator[Work]:
        """Audit the sampled replies."""
        if self.sampled:
            yield Compute(partial(self._verify, self.sampled))

    def follow_up_work(self) -> Iterator[Work]:
        """After a failed audit, audit similar replies until one passes.

        Attackers who are caught together cause one rollback, instead of one each.
        """
        culprits = self.failed
        if not culprits:
            return
        for device in likely_accomplices(culprits[0], self.witnesses, self.distances):
            yield from self.extra_audit(device)
            if device not in self.failed:
                return

    def extra_audit(self, device: int) -> Iterator[Work]:
        """Audit a reply that was not sampled."""
        self.witnesses.remove(device)
        yield Compute(partial(self._verify, [device]))

    def earlier_audit(self, device: int, check: Callable[[], int | None]) -> Iterator[Work]:
        """Audit an earlier reply with a check that returns its round if it is wrong."""

        def run_check() -> None:
            wrong_round = check()
            if wrong_round is not None:
                self.first_wrong_round[device] = wrong_round

        yield Compute(run_check, is_long=True)

    def _verify(self, devices: list[int]) -> None:
        """Give the replies of these devices a verdict. This may run in a thread."""
        for device in devices:
            case = self.replies.case_of(device)
            verdict = self.confirmation.verify(case, self.scale)
            self.scale = verdict.scale
            self.verdicts[device] = case, verdict

    @property
    def has_only_failures(self) -> bool:
        """True if replies were audited, and all of them failed."""
        return bool(self.verdicts) and all(verdict.reason for _, verdict in self.verdicts.values())

    def verify_witnesses(self, verifier: Verifier) -> None:
        """Verify further replies until one passes. This may run in a thread.

        The result is evidence about the server only, and bans nobody.
        """
        for device in self.witnesses:
            verdict = verifier.verify(self.replies.case_of(device), self.scale)
            if not verdict.reason:
                return
        self.failed_witnesses = set(self.witnesses)
