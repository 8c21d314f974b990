"""The roles of the devices: which are Byzantine, their keys, and which share a process."""

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from functools import cached_property
from itertools import batched

from comlad.config.checks import require
from comlad.errors import ConfigError
from comlad.problems import Objective
from comlad.rng import RandomStream, device_key, server_generator
from comlad.rounds.device_settings import Devices

_Groups = tuple[tuple[int, ...], ...]


@dataclass(frozen=True, eq=False)
class Secrets:
    """The knowledge of an omniscient attacker, which suffices to compute every honest update.

    `load_objective` reads the data of all devices from its source.
    """

    seed: int
    devices: Devices
    load_objective: Callable[[], Objective]

    def may_attack(self, ids: Collection[int]) -> bool:
        """Return True if one of these devices can be Byzantine in some round."""
        if self.devices.redraw:
            return self.devices.byzantine_count > 0
        return not byzantine_devices(self.devices, self.seed).isdisjoint(ids)

    @cached_property
    def keys(self) -> tuple[bytes, ...]:
        """The random key of each device, by id."""
        return tuple(device_key(self.seed, device) for device in range(self.devices.count))

    @cached_property
    def always_byzantine(self) -> frozenset[int]:
        """The devices that are Byzantine in every round; empty if they are redrawn."""
        return fixed_attackers(self.devices, self.seed)

    def byzantine(self, round: int) -> frozenset[int]:
        """The devices that are Byzantine in a round."""
        if self.devices.redraw:
            return byzantine_devices(self.devices, self.seed, round)
        return self.always_byzantine

    def check(self, device_count: int, keys: Mapping[int, bytes]) -> None:
        """Raise ConfigError unless the server's N and keys match this experiment's attackers."""
        count = self.devices.count
        hint = "use the same experiment file as the server"
        requirement = f"must be {device_count}"
        require(count == device_count, "[devices] count", count, requirement, hint, code="mismatch")
        # The keys are derived from the seed.
        keys_match = all(self.keys[device] == key for device, key in keys.items())
        require(keys_match, "seed", self.seed, "must be the server's seed", hint, code="mismatch")

        if self.devices.redraw:
            return
        honest = keys.keys() - self.always_byzantine
        if honest:
            message = f"device {min(honest)} is honest in this experiment"
            fix = "run it with comlad-device"
            raise ConfigError(f"{message}; {fix}", key="devices.byzantine", code="mismatch")


def byzantine_devices(devices: Devices, seed: int, round: int = 0) -> frozenset[int]:
    """The ids of the Byzantine devices. They depend on the round only with `redraw`."""
    return _select(devices.byzantine, devices, seed, round if devices.redraw else 0)


def devices_with_copies(devices: Devices, seed: int) -> frozenset[int]:
    """The ids of the devices that get only copies if the samples are split among honest devices."""
    return byzantine_devices(devices, seed) | _select(devices.data_copies or 0, devices, seed, 0)


def _select(
    number_or_ids: int | tuple[int, ...], devices: Devices, seed: int, round: int
) -> frozenset[int]:
    """Draw devices, unless they are listed. A larger draw contains every smaller one."""
    if isinstance(number_or_ids, tuple):
        return frozenset(number_or_ids)
    rng = server_generator(seed, RandomStream.BYZANTINE, round)
    shuffled_ids = rng.permutation(devices.count)
    # Skip the trusted device after shuffling, so that the other attackers stay the same.
    if devices.trusted is not None:
        shuffled_ids = shuffled_ids[shuffled_ids != devices.trusted]
    return frozenset(shuffled_ids[:number_or_ids].tolist())


def fixed_attackers(devices: Devices, seed: int) -> frozenset[int]:
    """The ids of the devices that are Byzantine in every round; empty if they are redrawn."""
    return frozenset() if devices.redraw else byzantine_devices(devices, seed)


def process_groups(devices: Devices, seed: int, per_process: int) -> tuple[_Groups, _Groups]:
    """The device ids of each comlad-device process, and of each comlad-byzantine process.

    With `redraw` any device may become Byzantine. All devices then run comlad-byzantine, which
    attacks only in the rounds for which they are drawn. Retired devices have no process.
    """
    everyone = frozenset(devices.members)
    is_redrawn = devices.redraw and devices.byzantine_count > 0
    byzantine = everyone if is_redrawn else byzantine_devices(devices, seed)
    honest_groups = batched(sorted(everyone - byzantine), per_process, strict=False)
    byzantine_groups = batched(sorted(byzantine & everyone), per_process, strict=False)
    return tuple(honest_groups), tuple(byzantine_groups)
