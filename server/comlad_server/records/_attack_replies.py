"""Count how many updates of a simulated attack have reached the aggregator.

An attack whose updates are rejected or missing makes every defense look good.
"""

from collections.abc import Set

from msgspec import Struct

from comlad.errors import Notice
from comlad.system.printable import printable
from comlad_server.records._round_record import RoundRecord

# An attack gets a warning if its share of accepted updates is below this multiple of the other
# devices' share. The comparison excuses a network that loses the updates of all devices alike.
_MIN_RELATIVE_SHARE = 0.8


class AttackReplies(Struct, kw_only=True):
    """The updates of attacking devices, summed over the rounds; the key `attack` of summary.json.

    A device counts only in the rounds in which it is asked for an update, and in which the attack's
    schedule is active. It does not count while an audit has banned or suspended it.
    """

    expected: int = 0
    accepted: int = 0
    rejected: int = 0
    reason: str = ""  # of the last rejection
    late: int = 0  # the missing updates that arrived after their round had closed
    others_expected: int = 0  # the updates of all other devices in the same rounds
    others_accepted: int = 0

    def add(self, record: RoundRecord, device_count: int, attacking: Set[int]) -> None:
        """Add the next round, in which the attack is active on the devices in `attacking`."""
        if not attacking:
            return
        participation = record.participation
        accepted = participation.accepted(device_count)
        expected = accepted.union(participation.missing, participation.rejected)
        expected -= participation.excluded
        if participation.audit is not None:
            expected -= participation.missing.intersection(participation.audit.suspended)

        attackers = expected & attacking
        rejected = sorted(attackers.intersection(participation.rejected))
        self.expected += len(attackers)
        self.accepted += len(attackers & accepted)
        self.rejected += len(rejected)
        self.late += len(attacking & participation.too_late.keys())
        if rejected:
            self.reason = printable(participation.rejected[rejected[-1]])

        others = expected - attacking
        self.others_expected += len(others)
        self.others_accepted += len(others & accepted)

    def warning(self, *, withholds_replies: bool) -> Notice | None:
        """Warn if too few updates have arrived.

        Args:
            withholds_replies: The attack is silent on purpose, so only rejections are a problem.
        """
        missing = 0 if withholds_replies else self.expected - self.accepted - self.rejected
        due = self.accepted + self.rejected + missing
        others_share = self.others_accepted / self.others_expected if self.others_expected else 1
        if self.accepted >= _MIN_RELATIVE_SHARE * others_share * due:
            return None

        causes = []
        if self.rejected:
            causes.append(f"the server rejected {self.rejected} ({self.reason})")
        if missing and self.late:
            causes.append(f"{missing} were late or never sent")
        elif missing:
            causes.append(
                f"{missing} were never sent or missed the deadline (an attack that returns None on "
                "purpose can declare the capability withholds_replies)"
            )
        arrived = f"only {self.accepted}" if self.accepted else "none"
        return Notice(
            "attack-did-not-arrive",
            f"{arrived} of the attack's {self.expected} updates reached the aggregator, "
            f"so the result may overstate the defense: {', and '.join(causes)}",
        )
