"""The [audit] table and its defaults. `comlad_server.audit` performs the audits."""

from dataclasses import dataclass, replace
from typing import Any, Literal

from comlad.config import NonNegativeFloat, NonNegativeInt, Validated, require
from comlad.errors import ConfigError
from comlad.rounds.stages import StateLayout

# The SHA-256 digests of a device's private state before and after a reply.
COMMITMENT_BYTES = 64
# Relative to the largest gradient coordinate. A larger undetected shift would cost accuracy.
MAX_TOLERANCE = 1e-2
# The defaults if each audit requires a device to upload its private state.
_PER_ROUND_WITH_UPLOADS = 0.1
_ALERT_WITH_UPLOADS = 20


@dataclass(frozen=True, slots=True)
class Audit(Validated):
    """The [audit] table: the server recomputes random replies, and bans devices that cheat.

    Args:
        per_round: The average number of audits per round, or "idle". "idle" audits one update, and
            more if they fit into half of the time for which the server waits for replies. After a
            failed audit, it also audits similar updates until one passes. Once f devices are
            caught, confirming their bans replaces these audits for a while. The default is "idle",
            or 0.1 if devices have private state, such as a momentum, to upload for each audit.
        alert: At least one reply per round is audited for this many rounds after the start and
            after each failed audit (default: 20 if `per_round` defaults to 0.1, otherwise 0).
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
        lookback: If a reply's distance from the aggregate is at least this multiple of the median
            distance, the server recomputes all of that device's earlier replies. This check applies
            only to devices with private state, and requires `rollback`.
        reassign: With one subset per device, give the subsets of unresponsive and banned devices to
            the remaining devices. To make this possible, every device receives all data.
        revoke: Revoke the certificate of a banned device, so that later runs refuse it too.
        keep_replies: Write all replies to disk, so that `comlad verify --rounds` can check them.
    """

    per_round: int | float | Literal["idle"] | None = None
    alert: NonNegativeInt | None = None
    heterogeneous: tuple[int, ...] | None = None
    closing: NonNegativeInt = 10
    rollback: bool = True
    history_mb: int | NonNegativeFloat = 256
    lookback: NonNegativeFloat = 2.0
    reassign: bool = True
    revoke: bool = True
    keep_replies: bool = False

    def __post_init__(self) -> None:
        Validated.__post_init__(self)
        require(self.min_per_round > 0, "per_round", self.per_round, "must be above 0")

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

    def expected_count(self, rounds: int, participants: int) -> float:
        """The expected number of audits if none fails, including `alert` and `closing`."""
        per_round = self.min_per_round
        alert_rounds = min(self.alert or 0, rounds)
        extra_per_alert_round = max(1 - per_round, 0)
        count = per_round * rounds + extra_per_alert_round * alert_rounds

        for rounds_left in range(min(self.closing, rounds)):
            round = rounds - 1 - rounds_left
            drawn = max(per_round, 1) if round < alert_rounds else per_round
            not_drawn = participants - drawn
            if rounds_left == 0:
                count += not_drawn
            else:
                count += not_drawn / self.closing
        return count

    def resolved(self, state: StateLayout, rounding: float) -> "Audit":
        """Return the table with the defaults of `per_round` and `alert`.

        Args:
            state: The layout of the devices' state, which determines whether audits need uploads.
            rounding: The problem's bound on rounding errors, relative to the largest gradient.

        Raises:
            ConfigError: Rounding errors are so large that they could hide an attack, or a key
                does not work with the devices' state.
        """
        if rounding > MAX_TOLERANCE:
            message = (
                f"[audit] cannot tell attacks from rounding errors of {rounding:.1e} (the limit is "
                f"{MAX_TOLERANCE}); use a smaller [sampling] batch_size"
            )
            raise ConfigError(message, key="audit", code="conflict")

        self._check_state(state)

        if self.per_round is None and needs_commitments(state):
            alert = _ALERT_WITH_UPLOADS if self.alert is None else self.alert
            return replace(self, per_round=_PER_ROUND_WITH_UPLOADS, alert=alert)
        return replace(self, per_round=self.per_round or "idle", alert=self.alert or 0)

    def _check_state(self, state: StateLayout) -> None:
        if self.uses_idle_time and needs_commitments(state):
            message = (
                '[audit] per_round = "idle" cannot be used, because each audit makes a device '
                "upload its private state; set audit.per_round = 1"
            )
            raise ConfigError(message, key="audit.per_round", code="conflict")


def with_audit_defaults(
    tables: dict[str, Any], problem: object
) -> tuple[dict[str, Any], list[str]]:
    """Return the experiment's tables with the defaults of [audit], and the keys that it sets."""
    # `Audit.resolved` chooses these two, because they depend on the estimator.
    keys = [f"audit.{key}" for key in ("per_round", "alert") if key not in tables["audit"]]
    if getattr(problem, "device", None) != "auto":
        return tables, keys

    problem_on_cpu = {**tables["problem"], "device": "cpu"}
    keys.append("problem.device")
    return {**tables, "problem": problem_on_cpu}, keys


def saves_before_reply(state: StateLayout, *, is_audited: bool) -> bool:
    """Return True if devices write their state to disk before each reply, even by default."""
    return state.has_training_state or (is_audited and needs_commitments(state))


def needs_commitments(state: StateLayout) -> bool:
    """Return True if devices have state that the server cannot derive, such as a momentum."""
    # The server also knows the last model, which is the only state of Byz-VR-MARINA.
    has_only_last_model = state.estimator.uses_last_model and state.vector_count == 1
    return not state.is_recoverable and not has_only_last_model
