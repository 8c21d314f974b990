"""The audits of one closed round: fetch the states that they need, and verify the replies."""

from collections.abc import Callable, Iterator, Mapping, Set
from dataclasses import dataclass

from comlad.rounds import RoundPlan
from comlad_server.audit._confirmation import Confirmation
from comlad_server.audit._draw import Draw, likely_accomplices
from comlad_server.audit._evidence import Case, SentReply
from comlad_server.audit._verifier import AuditVerdict, Verifier
from comlad_server.records import AuditRecord
from comlad_server.rounds import Compute, Work


@dataclass(eq=False)
class RoundAudit:
    """The audits of a closed round.

    Attributes:
        confirmation: Recomputes the replies.
        tracked: The states that need no upload.
        plan: The plan of the round.
        sent: All replies of the round, by device id.
        accepted: The devices whose replies are part of the step.
        draw: Has sampled the pending replies, and can draw more.
        pending: The replies that were sampled, and have no verdict yet.
        scale: The largest gradient coordinate that the server has computed. The tolerance for
            rounding errors is proportional to it.
        distances: The distance of each update from the aggregate, if these were measured.
        witnesses: Maps the sender of each reply that was not sampled to a function that returns it.
        failed_witnesses: The senders of those replies, if no reply of the round is correct.
        verdicts: Each audited reply with its verdict, by device id.
        undelivered: Each reply whose state did not arrive, with the reason.
        lookbacks: Maps a device id to a search for the round of its first wrong earlier reply.
        first_wrong_round: Maps a device id to that round, if its search has found a wrong reply.
        state_bytes: The total size of the uploaded states.
        record: Set once the auditor has concluded the audits.
    """

    confirmation: Confirmation
    plan: RoundPlan
    sent: Mapping[int, SentReply]
    accepted: Set[int]
    draw: Draw
    pending: list[Case]
    scale: float
    distances: Mapping[int, float]
    witnesses: dict[int, Callable[[], Case]]

    def __post_init__(self) -> None:
        self.failed_witnesses: set[int] = set()
        self.verdicts: dict[int, tuple[Case, AuditVerdict]] = {}
        self.lookbacks: dict[int, Callable[[], int | None]] = {}
        self.first_wrong_round: dict[int, int] = {}
        self.record: AuditRecord | None = None

    @property
    def failed(self) -> list[int]:
        """The devices whose replies have failed their audits."""
        return [device for device, (_, verdict) in self.verdicts.items() if verdict.reason]

    @property
    def unaudited(self) -> Set[int]:
        """The devices whose replies are part of the step, and have not been sampled."""
        return self.witnesses.keys() & self.accepted

    @property
    def has_found_wrong_update(self) -> bool:
        """True if a wrong reply is part of the model, so that a rollback would discard this step.

        A rejected reply does not count. Attackers could otherwise sacrifice it as a decoy.
        """
        return bool(self.first_wrong_round) or not self.accepted.isdisjoint(self.failed)

    def acquit(self, device: int) -> None:
        """Withdraw the verdict on a reply that has passed a repetition of its audit."""
        case, _ = self.verdicts[device]
        self.verdicts[device] = case, AuditVerdict(self.scale)

    def verification_work(self) -> Iterator[Work]:
        """Fetch states and verify replies until no reply is pending."""
        while self.pending or self.lookbacks:
            yield Compute(self._compute, is_long=bool(self.lookbacks))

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
        """Audit a reply that was not sampled. It gets no verdict if its state does not arrive."""
        witness = self.witnesses.pop(device)
        self.pending.append(witness())
        yield from self.verification_work()

    def extra_lookback(self, device: int, search: Callable[[], int | None]) -> Iterator[Work]:
        """Run a search that returns the round of a wrong earlier reply, if the device has one."""
        self.lookbacks[device] = search
        yield from self.verification_work()

    def _compute(self) -> None:
        """Run the lookbacks and verify the pending replies. This may run in a thread.

        A reply stays pending if its audit also needs the device's state after the round.
        """
        cases = self.pending
        self.pending = []

        for device in sorted(self.lookbacks):
            search = self.lookbacks.pop(device)
            wrong_round = search()
            if wrong_round is not None:
                self.first_wrong_round[device] = wrong_round

        for case in cases:
            self._verify(case)

    def _verify(self, case: Case) -> None:
        verdict = self.confirmation.screen(case, self.scale)
        self.scale = verdict.scale
        self.verdicts[case.device] = case, verdict

    @property
    def has_only_failures(self) -> bool:
        """True if replies were audited, and all of them failed."""
        return bool(self.verdicts) and all(verdict.reason for _, verdict in self.verdicts.values())

    def verify_witnesses(self, verifier: Verifier) -> None:
        """Verify further replies until one passes. This may run in a thread.

        The result is evidence about the server only, and bans nobody.
        """
        failed = set()
        for witness in self.witnesses.values():
            case = witness()
            if not verifier.verify(case, self.scale).reason:
                return
            failed.add(case.device)
        self.failed_witnesses = failed
