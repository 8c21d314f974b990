"""Warn if the devices that have joined are not those that the experiment describes.

A device that states no version, role or attack never causes a warning about it.
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence

from comlad.errors import Notice, join_names
from comlad.experiment.experiment import Experiment, ExternalAttack
from comlad_server.records.device_review import name_devices
from comlad_server.records.events.measurements import JoinsNotSaved
from comlad_server.records.joins import AttackMismatch, JoinRecord, VersionMismatch

_Records = Mapping[int, JoinRecord]

# The number of versions, settings, groups of devices or pairs of processes that a warning lists.
_MAX_NAMED = 4


class JoinReview:
    """Compares join records, by device ID, with an experiment."""

    def __init__(self, experiment: Experiment) -> None:
        self._devices = experiment.devices
        self._attack = experiment.attack
        # The devices that must run the attack. With `redraw`, any device may be drawn.
        self._attackers = experiment.byzantine
        if self._devices.redraw and self._devices.byzantine_count > 0:
            self._attackers = frozenset(self._devices.members)
        self._warned: set[tuple[str, int]] = set()  # the codes and device IDs of `new_warnings`

    def new_warnings(self, changed: _Records) -> list[Notice]:
        """Check changed records. A device causes each warning once, even if its claims vary."""
        warnings = []
        for notice in self.warnings(changed):
            subjects = {(notice.code, device) for device in notice.devices}
            if not subjects <= self._warned:
                self._warned |= subjects
                warnings.append(notice)
        return warnings

    def warnings(self, records: _Records) -> list[Notice]:
        """At most one warning each about roles, attacks, versions and duplicate processes."""
        warnings = [
            self._check_roles(records),
            self._check_attacks(records),
            self._check_versions(records),
            self._check_duplicates(records),
        ]
        return [warning for warning in warnings if warning is not None]

    def _check_roles(self, records: _Records) -> Notice | None:
        """Compare the stated roles with the configured attackers.

        Warns:
            roles-differ: The devices that joined as Byzantine are not those in `devices.byzantine`,
                so the results name the wrong attackers.
                Fix: Run exactly those devices with comlad-byzantine, or start a new run with a
                matching `devices.byzantine`.
        """
        honest = {device for device, record in records.items() if "honest" in record.roles}
        byzantine = {device for device, record in records.items() if "byzantine" in record.roles}
        extra_attackers = byzantine - self._attackers
        missing_attackers = honest & self._attackers
        if isinstance(self._attack, ExternalAttack):  # it may run comlad-device on poisoned data
            missing_attackers = set()
        if not extra_attackers and not missing_attackers:
            return None

        wrong = {"honest": missing_attackers, "Byzantine": extra_attackers}
        claims = [f"{self._name(ids)} joined as {role}" for role, ids in wrong.items() if ids]
        text = (
            f"{' and '.join(claims)}, contrary to devices.byzantine, so the results name the wrong "
            "attackers; run exactly the devices that it can select with comlad-byzantine, or start "
            "a new run with a matching devices.byzantine"
        )
        return Notice("roles-differ", text, tuple(sorted(missing_attackers | extra_attackers)))

    def _check_attacks(self, records: _Records) -> Notice | None:
        """Name the settings in which the stated attacks differ from the experiment's.

        Warns:
            attack-differs: `comlad-byzantine` has stated a different attack than the server's
                experiment, so the results and a replay describe an attack that did not run.
                Fix: Restart it with the server's experiment file as --experiment, the server's
                --set options and the same code. If training has begun, start a new run.
        """
        groups = _group_devices(records, by=lambda record: record.attack_mismatches)
        if not groups:
            return None

        # A device outside devices.byzantine must not displace the experiment's own attackers.
        ranked = sorted(groups.items(), key=lambda group: self._attackers.isdisjoint(group[1]))
        text = (
            f"{self._describe_groups(ranked, _describe_settings)}; the results and a replay "
            "describe the experiment's attack, so restart comlad-byzantine with the server's "
            "experiment file as --experiment, the same --set options and the same code, and start "
            "a new run if training has begun"
        )
        devices = sorted(device for ids in groups.values() for device in ids)
        return Notice("attack-differs", text, tuple(devices))

    def _check_versions(self, records: _Records) -> Notice | None:
        """Compare the stated versions with the server's.

        Warns:
            comlad-versions-differ: Devices run a different version of comlad than the server, so a
                replay may give different results.
                Fix: Install the same version on all hosts.
        """
        # Each group has its own clause, so that no device is named with another device's claims.
        groups = _group_devices(records, by=lambda record: record.version_mismatches)
        if not groups:
            return None

        # A forgotten upgrade gives few versions on many devices, so such groups come first.
        ranked = sorted(groups.items(), key=lambda group: (len(group[0]), -len(group[1])))
        text = (
            f"{self._describe_groups(ranked, _describe_versions)}; a replay may give different "
            "results, so use the same version on all hosts"
        )
        devices = sorted(device for ids in groups.values() for device in ids)
        return Notice("comlad-versions-differ", text, tuple(devices))

    def _check_duplicates(self, records: _Records) -> Notice | None:
        """Name the devices that two processes have run.

        Warns:
            duplicate-processes: Two processes ran the same device at the same time.
                Fix: Stop one of them, or give each its own --device and key.
        """
        by_addresses = _group_devices(records, by=lambda record: record.duplicates)
        if not by_addresses:
            return None

        pairs = [
            f"{self._name(ids)} at {' and '.join(addresses)}"
            for addresses, ids in by_addresses.items()
        ]
        text = (
            f"two processes ran the same device at once: {join_names(pairs, _MAX_NAMED)}; stop "
            "one of them, or give each its own device IDs and key"
        )
        devices = sorted(device for ids in by_addresses.values() for device in ids)
        return Notice("duplicate-processes", text, tuple(devices))

    def _describe_groups[T: (AttackMismatch, VersionMismatch)](
        self,
        groups: Sequence[tuple[tuple[T, ...], list[int]]],
        describe: Callable[[Collection[T]], str],
    ) -> str:
        """One clause for each of the first groups, and one for all remaining devices."""
        clauses = [
            f"{self._name(ids)} stated {describe(mismatches)}"
            for mismatches, ids in groups[:_MAX_NAMED]
        ]
        if others := [device for _, ids in groups[_MAX_NAMED:] for device in ids]:
            clauses.append(f"{self._name(others)} also stated different values")
        return "; ".join(clauses)

    def _name(self, ids: Collection[int]) -> str:
        return name_devices(ids, self._devices)


def unsaved_joins_warning(event: JoinsNotSaved) -> Notice:
    """Warn that the join records would not survive a restart.

    Warns:
        joins-not-saved: The server could not save which devices have joined, so a resumed run may
            not list all of them.
            Fix: Free some disk space in the --out directory.
    """
    text = (
        f"cannot write {event.file} ({event.error}), so a resumed run may not list all "
        "devices that took part; free some disk space"
    )
    return Notice("joins-not-saved", text)


def _group_devices[T](
    records: _Records, by: Callable[[JoinRecord], tuple[T, ...]]
) -> dict[tuple[T, ...], list[int]]:
    """Group the devices that have the same findings. Devices without any are left out."""
    groups = defaultdict(list)
    for device, record in sorted(records.items()):
        if findings := by(record):
            groups[findings].append(device)
    return groups


def _describe_settings(mismatches: Collection[AttackMismatch]) -> str:
    """Describe the attack of one group, as in "attack.factor = -10 (experiment: -2)"."""
    phrases = [f"{each.setting} = {each.device} (experiment: {each.server})" for each in mismatches]
    return join_names(phrases, _MAX_NAMED)


def _describe_versions(mismatches: Collection[VersionMismatch]) -> str:
    """Describe the versions of one group, as in "comlad 0.4.0 (server: 0.4.1)"."""
    phrases = [f"comlad {each.device} (server: {each.server})" for each in mismatches]
    return join_names(phrases, _MAX_NAMED)
