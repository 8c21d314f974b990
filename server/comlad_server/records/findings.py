"""The results of audits: findings about single replies, and rollbacks of the model."""

from collections.abc import Iterable
from typing import Literal

from msgspec import Struct, field, structs

from comlad.config.arguments import describe_devices


class Finding(Struct, frozen=True):
    """A failed audit of a device's reply in a round, or a resulting change of a ban."""

    device: int
    round: int
    # "wrong": the reply differs from the recomputed one.
    # "earlier": a reply in an earlier round differs from the recomputed one.
    # "key": the device shares its TLS certificate with an excluded device.
    # "cleared": the device's earlier ban was lifted, because the server suspects itself.
    # "acquitted": the device's provisional ban was lifted, because its reply passed a later audit.
    kind: Literal["wrong", "earlier", "key", "cleared", "acquitted"]
    reason: str
    is_ban: bool = field(default=True, name="out")  # whether it bans the device from the run

    @property
    def lifts_ban(self) -> bool:
        return self.kind in ("cleared", "acquitted")

    @property
    def description(self) -> str:
        """The consequence, round and reason: "caught in round 7: its reply …"."""
        if self.is_ban:
            verb = "caught" if self.kind in ("wrong", "earlier") else "excluded"
        else:
            verb = self.kind if self.lifts_ban else "accused"
        return f"{verb} in round {self.round}: {self.reason}"

    @property
    def sentence(self) -> str:
        return f"device {self.device} was {self.description}"


def with_bans_lifted(findings: Iterable[Finding]) -> list[Finding]:
    """Copy chronological findings, and set `is_ban` to False for each ban that was lifted."""
    updated: list[Finding] = []
    for finding in findings:
        if finding.lifts_ban:
            updated = [
                structs.replace(earlier, is_ban=False)
                if earlier.device == finding.device
                else earlier
                for earlier in updated
            ]
        updated.append(finding)
    return updated


def standing_bans(findings: Iterable[Finding]) -> list[Finding]:
    """The bans among chronological findings that have not been lifted."""
    return [finding for finding in with_bans_lifted(findings) if finding.is_ban]


class RollbackRecord(Struct, frozen=True):
    """The search for the wrong updates of newly excluded devices, and the resulting rollback."""

    round: int  # the round that ends with the restored model
    devices: list[int]  # the ids of the devices whose updates were searched
    recomputed: int  # the number of updates that the server recomputed
    found: bool  # a recomputed update differs from the one that was sent
    restored: int | None = None  # the round whose starting model was restored, if any
    discarded: int = 0  # the number of rounds that were removed from the model, and are repeated
    undoes_ban: bool = False  # the first discarded round lacked a device that was then acquitted

    @property
    def sentence(self) -> str:
        devices = describe_devices(self.devices)
        if self.restored is None:
            outcome = f"the model has no wrong update from {devices}"
            return f"no rollback in round {self.round}: {outcome}"

        if self.undoes_ban:
            cause = "to undo the ban of an acquitted device"
        elif self.found:
            cause = f"which has the first update from {devices} that the server cannot reproduce"
        else:
            cause = f"where [audit] history_mb ends; later updates from {devices} cannot be checked"
        action = f"rolled back {self.discarded:,} rounds in round {self.round}"
        return f"{action}, to before round {self.restored}, {cause}"
