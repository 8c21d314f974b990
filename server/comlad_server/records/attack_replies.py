"""Count how many updates of a simulated attack have reached the aggregator.

An attack whose updates are rejected or missing makes every defense look good.
"""

from collections.abc import Set

from msgspec import Struct

from comlad.system.printable import printable
from comlad_server.records.round_record import RoundRecord


class AttackReplies(Struct, kw_only=True):
    """The updates of attacking devices, summed over the rounds; the key `attack` of summary.json.

    A device counts only in the rounds in which it is asked for an update, and in which the attack's
    schedule is active. It does not count while an audit has banned it.
    """

    expected: int = 0
    accepted: int = 0
    rejected: int = 0
    reason: str = ""  # of the last rejection
    late: int = 0  # the missing updates that arrived after their round had closed
    others_expected: int = 0  # the updates of all other devices in the same rounds
    others_accepted: int = 0
    first_round: int = 0  # in which an update was expected

    def add(self, record: RoundRecord, device_count: int, attacking: Set[int]) -> None:
        """Add the next round, in which the attack is active on the devices in `attacking`."""
        if not attacking:
            return
        participation = record.participation
        accepted = participation.accepted(device_count)
        expected = accepted.union(participation.missing, participation.rejected)
        expected -= participation.excluded

        attackers = expected & attacking
        rejected = sorted(attackers.intersection(participation.rejected))
        if not self.expected:
            self.first_round = record.round
        self.expected += len(attackers)
        self.accepted += len(attackers & accepted)
        self.rejected += len(rejected)
        self.late += len(attacking & participation.too_late.keys())
        if rejected:
            self.reason = printable(participation.rejected[rejected[-1]])

        others = expected - attacking
        self.others_expected += len(others)
        self.others_accepted += len(others & accepted)
