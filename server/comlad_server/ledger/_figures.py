"""The bytes of a typical device: the median of the devices' own counts.

The median covers the devices with an accepted update, except for the configured attackers. If most
of them are honest, it lies between the counts of two honest devices.

A device without a count, such as one that rejoins in every round, is not covered either. It may be
honest, so any substitute for its count would act like one more attacker. A figure is absent unless
most devices have a count.
"""

import math
from collections.abc import Collection, Mapping, Set
from typing import Any, NamedTuple, Self

import numpy as np
from msgspec import Struct
from numpy.typing import NDArray

from comlad.rounds import Devices, byzantine_devices
from comlad_server.ledger._accounts import (
    DIRECTIONS,
    LAYERS,
    Account,
    Accounts,
    Bytes,
    Layer,
    Purpose,
)

# Numbers by direction, layer and device id, with shape (2, 4, N).
_Table = NDArray[np.float64]
_Mask = NDArray[np.bool_]

_MESSAGE = int(Layer.MESSAGE)
_TCP = int(Layer.TCP)


class Figure(Struct, frozen=True, omit_defaults=True):
    """A number of bytes per device."""

    median: float
    low: float  # the smallest count of any device that the median covers
    high: float
    is_estimate: bool = False  # the median device has an equal part of bytes that it shares


# By direction and layer. A layer is absent unless most devices have a count for it.
Figures = Mapping[str, Mapping[str, Figure]]


def medians(figures: Figures) -> dict[str, dict[str, float]]:
    """The median of each figure, by direction and layer."""
    return {
        direction: {layer: figure.median for layer, figure in layers.items()}
        for direction, layers in figures.items()
    }


class RoundRoles(NamedTuple):
    """The ids of the devices in a round."""

    asked: Collection[int]  # the participants, including the missing and rejected ones
    accepted: Collection[int]
    attackers: Set[int]  # as the experiment configures them


class ConfiguredAttackers:
    """The devices that an experiment makes Byzantine. A fixed set is drawn only once."""

    def __init__(self, devices: Devices, seed: int) -> None:
        self._devices = devices
        self._seed = seed
        self._first = byzantine_devices(devices, seed)

    def in_round(self, round: int) -> frozenset[int]:
        if self._devices.redraw:
            return byzantine_devices(self._devices, self._seed, round)
        return self._first


class DeviceCosts:
    """Each device's bytes in the rounds in which it was not a configured attacker.

    A round is *regular* for a device if it accepted the device's update, and the device had no
    setup or recovery messages in it. Any other round says nothing about the method's cost.
    """

    def __init__(self, devices: int) -> None:
        shape = (len(DIRECTIONS), len(LAYERS), devices)
        self._regular_bytes = np.zeros(shape)
        self._regular_rounds = np.zeros(shape)
        self._shared_bytes = np.zeros(shape)  # the estimated part of `_regular_bytes`
        self._all_bytes = np.zeros(shape)  # of all rounds and purposes
        self._asked_rounds = np.zeros(devices)
        self._accepted_rounds = np.zeros(devices)
        self._participations = np.zeros(devices)  # including those as an attacker

    def add(self, accounts: Accounts, roles: RoundRoles) -> None:
        """Add the next round."""
        is_asked = self._mask(roles.asked)
        is_honest = ~self._mask(roles.attackers)
        is_accepted = self._mask(roles.accepted) & is_honest
        self._participations += is_asked
        self._asked_rounds += is_asked & is_honest
        self._accepted_rounds += is_accepted

        counts = {}
        shared = {}
        for purpose, account in accounts.items():
            counts[purpose], shared[purpose] = _by_device(account, is_asked)
            self._all_bytes += counts[purpose] * is_honest
        if Purpose.ROUNDS not in counts:
            return

        is_regular = _is_regular(counts) & is_accepted
        self._regular_rounds += is_regular
        self._regular_bytes += counts[Purpose.ROUNDS] * is_regular
        self._shared_bytes += shared[Purpose.ROUNDS] * is_regular

    def per_round(self) -> Figures:
        """The bytes per round and device: the median of each device's mean over regular rounds."""
        means = np.full_like(self._regular_bytes, np.inf)
        has_rounds = self._regular_rounds > 0
        np.divide(self._regular_bytes, self._regular_rounds, out=means, where=has_rounds)
        return self._figures(means, self._shared_bytes)

    def per_device(self, account: Account) -> Figures:
        """The median device's bytes in an account, such as that of the setup."""
        everyone = np.ones(len(self._asked_rounds), bool)
        figures = self._figures(*_by_device(account, everyone))
        return {
            direction: {layer: layers[layer] for layer in account.bytes[direction]}
            for direction, layers in figures.items()
        }

    def whole_run(self) -> Bytes:
        """The bytes of all rounds so far, if every participant had the median device's traffic.

        This covers all purposes within rounds, such as the first model and audits. The result is
        empty if no honest device has taken part.
        """
        devices = np.flatnonzero(self._accepted_rounds)
        if not len(devices):
            devices = np.flatnonzero(self._asked_rounds)
        if not len(devices):
            return {}

        rates = self._all_bytes[:, :, devices] / self._asked_rounds[devices]
        kernel_rates = rates[:, _TCP:]
        kernel_rates[kernel_rates == 0] = np.inf  # the layer was not measured for this device
        rates.sort()
        participations = float(self._participations.sum())

        result: dict[str, dict[str, int]] = {direction: {} for direction in DIRECTIONS}
        for direction, layer in np.ndindex(rates.shape[:2]):
            row = rates[direction, layer]
            known = row[row < math.inf]
            if 2 * len(known) > len(devices):
                lower, upper = _middle(len(known))
                median = float(known[lower] + known[upper]) / 2
                result[DIRECTIONS[direction]][LAYERS[layer]] = round(median * participations)
        return result

    def rounds_per_device(self) -> float:
        """The mean number of rounds in which a device was asked to reply, if it ever was."""
        return float(self._participations.sum() / max(np.count_nonzero(self._participations), 1))

    def grow_to(self, devices: int) -> None:
        """Make room for new devices."""
        for name, array in vars(self).items():
            zeros = np.zeros((*array.shape[:-1], devices - array.shape[-1]))
            setattr(self, name, np.concatenate([array, zeros], axis=-1))

    def to_json(self) -> dict[str, Any]:
        """All sums as JSON values, for a checkpoint."""
        return {name.lstrip("_"): array.tolist() for name, array in vars(self).items()}

    @classmethod
    def from_json(cls, table: Mapping[str, Any], devices: int) -> Self:
        """The inverse of `to_json`; raises ValueError if a sum has the wrong shape."""
        costs = cls(devices)
        for name, array in vars(costs).items():
            array[...] = np.reshape(table.get(name.lstrip("_"), ()), array.shape)
        return costs

    def _figures(self, counts: _Table, shared: _Table) -> Figures:
        """Summarize the devices' counts, in which infinity stands for an unknown count."""
        devices = np.flatnonzero(self._accepted_rounds)
        if not len(devices):
            return {}

        figures: dict[str, dict[str, Figure]] = {direction: {} for direction in DIRECTIONS}
        for direction, layer in np.ndindex(counts.shape[:2]):
            row = counts[direction, layer]
            known = devices[row[devices] < math.inf]
            if 2 * len(known) <= len(devices):
                continue
            ranked = known[np.argsort(row[known], kind="stable")]
            middle = ranked[list(_middle(len(ranked)))]
            figures[DIRECTIONS[direction]][LAYERS[layer]] = Figure(
                median=float(row[middle].mean()),
                low=float(row[ranked[0]]),
                high=float(row[ranked[-1]]),
                is_estimate=bool(shared[direction, layer, middle].any()),
            )
        return figures

    def _mask(self, devices: Collection[int]) -> _Mask:
        count = len(self._asked_rounds)
        if len(devices) == count:
            return np.ones(count, bool)
        mask = np.zeros(count, bool)
        mask[list(devices)] = True
        return mask


def _by_device(account: Account, is_asked: _Mask) -> tuple[_Table, _Table]:
    """Return each device's bytes, and the part of them that it shares with other devices.

    Shared bytes are divided equally among the devices that were asked to reply.
    """
    own = np.zeros((len(DIRECTIONS), len(LAYERS), len(is_asked)))
    for direction, name in enumerate(DIRECTIONS):
        for layer, row in account.devices.get(name, {}).items():
            own[direction, LAYERS.index(layer), : len(row)] = row

    shared = np.zeros(own.shape)
    for stream in account.streams:
        members = [device for device in stream["devices"] if is_asked[device]] or stream["devices"]
        if members:
            directions = (stream["up"], stream["down"])
            counts = np.array([[each.get(layer, 0) for layer in LAYERS] for each in directions])
            shared[:, :, members] += counts[:, :, np.newaxis] / len(members)
    return own + shared, shared


def _is_regular(counts: Mapping[Purpose, _Table]) -> _Mask:
    """Find the counts of a round that were measured, and that no setup or recovery affects."""
    is_regular = counts[Purpose.ROUNDS] > 0
    is_regular[:, 0] = is_regular[:, _MESSAGE]  # a message may have an empty payload

    for purpose in (Purpose.SETUP, Purpose.RECOVERY):
        if purpose in counts:
            is_unaffected = counts[purpose][:, _MESSAGE] == 0  # by direction and device
            is_regular &= is_unaffected[:, np.newaxis]
            # A transfer causes acknowledgments in the opposite direction.
            is_regular[:, _TCP:] &= is_unaffected.all(axis=0)
    return is_regular


def _middle(count: int) -> tuple[int, int]:
    """The two positions in a sorted sequence whose mean is the median; they may be equal."""
    return (count - 1) // 2, count // 2
