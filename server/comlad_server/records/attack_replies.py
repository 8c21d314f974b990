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
    # The first round in which an attacker could do harm, or would have without a ban.
    first_round: int | None = None

    def add(
        self, record: RoundRecord, device_count: int, attacking: Set[int], strike_round: int
    ) -> None:
        """Add the next round, in which the attack is active on the devices in `attacking`.

        Before `strike_round`, the attack only prepares its strike.
        """
        if not attacking:
            return
        participation = record.participation
        accepted = participation.accepted(device_count)
        expected = accepted.union(participation.missing, participation.rejected)
        expected -= participation.excluded

        attackers = expected & attacking
        rejected = sorted(attackers.intersection(participation.rejected))
        has_attacker = bool(attackers or attacking & participation.excluded)
        if self.first_round is None and has_attacker and record.round >= strike_round:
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
