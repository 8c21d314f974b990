"""The [audit] table and its defaults. `comlad_server.audit` performs the audits."""

from dataclasses import dataclass
from typing import Annotated, Any, Literal

from comlad.config.checks import require
from comlad.config.fields import NonNegativeFloat, NonNegativeInt, Validated

# Relative to the largest gradient coordinate. A larger undetected shift would cost accuracy.
MAX_TOLERANCE = 1e-2

_AuditsPerRound = Annotated[
    int | float | Literal["idle"], lambda count: count == "idle" or count > 0, "must be above 0"
]


@dataclass(frozen=True, slots=True)
class Audit(Validated):
    """The [audit] table: the server recomputes random replies, and bans devices that cheat.

    The devices must be stateless, which excludes worker momentum and error feedback.

    Args:
        per_round: The average number of audits per round, or "idle". "idle" audits one update, and
            more if they fit into half of the time for which the server waits for replies. After a
            failed audit, it also audits similar updates until one passes. Once f devices are
            caught, confirming their bans replaces these audits for a while.
        heterogeneous: The ids of the devices whose floating-point results may differ from the
            server's. Audits grant them a tolerance, which an attacker can exploit. If unset, any
            device can request a tolerance, but only in float64 runs where it is negligible.
        closing: The number of final rounds with extra audits: about one per device, plus an audit
            of every device in the last round. After a failed audit, the run also continues for at
            least this many rounds. 0 disables the extra audits and this extension.
        rollback: When a device is banned, restore the model from before its first wrong update, and
            repeat the rounds since then.
        history_mb: The memory, in MB, for the models that a rollback can restore. Once it is full,
            later models are not stored. With 0, a rollback returns to the initial model.
        reassign: With one subset per device, give the subsets of unresponsive and banned devices to
            the remaining devices. To make this possible, every device receives all data.
        revoke: Revoke the certificate of a banned device, so that later runs refuse it too.
    """

    per_round: _AuditsPerRound = "idle"
    heterogeneous: tuple[int, ...] | None = None
    closing: NonNegativeInt = 10
    rollback: bool = True
    history_mb: int | NonNegativeFloat = 256
    reassign: bool = True
    revoke: bool = True

    @property
    def uses_idle_time(self) -> bool:
        return self.per_round == "idle"

    @property
    def min_per_round(self) -> float:
        """The average number of audits per round on a server without idle time."""
        return self.per_round if isinstance(self.per_round, int | float) else 1

    @property
    def added_rounds(self) -> int:
        """The number of rounds that must follow a failed audit; a rollback happens in the first."""
        return max(self.closing, 1) if self.rollback else self.closing

    def check(self, participants: int) -> None:
        """Raise ConfigError if a round has fewer updates than are to be audited."""
        requirement = f"must be at most {participants}, the number of devices per round"
        require(self.min_per_round <= participants, "per_round", self.per_round, requirement)


def with_audit_defaults(
    tables: dict[str, Any], problem: object
) -> tuple[dict[str, Any], list[str]]:
    """Return the experiment's tables with the defaults of [audit], and the keys that it sets."""
    if getattr(problem, "device", None) != "auto":
        return tables, []

    problem_on_cpu = {**tables["problem"], "device": "cpu"}
    return {**tables, "problem": problem_on_cpu}, ["problem.device"]
