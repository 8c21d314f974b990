"""A hook that warns about an attack that has only sent honest updates."""

from collections.abc import Iterator

from comlad.errors import Notice
from comlad.rounds import DeviceGroup, honest_attack_updates
from comlad_server.rounds import RoundHook


class IdleAttackWatch(RoundHook):
    """Adds the warning to the summary. An attack may wait on purpose, so only a whole run tells."""

    def __init__(self, group: DeviceGroup) -> None:
        self._group = group

    def warnings(self) -> Iterator[Notice]:
        """Warn if the attack has never changed an update.

        Warns:
            attack-changed-nothing: Every update of the attack was equal to the honest one, so the
                result says nothing about the defense.
                Fix: Check the keys of [attack], and any condition under which the attack stays
                honest.
        """
        if count := honest_attack_updates(self._group):
            yield Notice(
                "attack-changed-nothing",
                f"all {count} updates of the attack were equal to the honest ones, so the result "
                "says nothing about the defense; check the attack's parameters, and any "
                "condition under which it stays honest",
            )
