"""The bytes of a typical device: the median of the devices' own counts.

The median covers the devices with an accepted update, except for the configured attackers. If most
of them are honest, it lies between the counts of two honest devices.

Each of these devices has a count at every layer that was measured for it, however it behaves. A
layer has a figure if it was measured for most of them.
"""

import math
from collections.abc import Collection, Mapping, Set
from dataclasses import asdict, dataclass
from typing import Any, NamedTuple, Self

import numpy as np
from msgspec import Struct
from numpy.typing import NDArray

from comlad.rounds.device_settings import Devices
from comlad.rounds.roles import byzantine_devices
from comlad_server.ledger.accounts import (
    ATTACHED,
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
# Attached bytes by direction and device id, with shape (2, N).
_Attached = NDArray[np.float64]
_Mask = NDArray[np.bool_]

_PAYLOAD = int(Layer.PAYLOAD)
_MESSAGE = int(Layer.MESSAGE)
_TCP = int(Layer.TCP)
_FLOAT32_BYTES = 4
# The purposes that can take the place of a round's regular messages.
_IRREGULAR = (Purpose.SETUP, Purpose.RECOVERY)


class Figure(Struct, frozen=True, omit_defaults=True):
    """A number of bytes per device."""

    median: float
    low: float  # the smallest count of any device that the median covers
    high: float
    is_estimate: bool = False  # the median device has an equal part of bytes that it shares
    includes_setup: bool = False  # the median device has had no regular round
    # Of a payload, the median bytes of buffers and sample counts. If there are none, it must be the
    # integer 0, because msgspec omits a default only if the value is the same object.
    attached: float = 0


# By direction and layer. A layer is absent unless most devices have a count for it.
Figures = Mapping[str, Mapping[str, Figure]]


def medians(figures: Figures) -> dict[str, dict[str, float]]:
    """The median of each figure, by direction and layer."""
    return {
        direction: {layer: figure.median for layer, figure in layers.items()}
        for direction, layers in figures.items()
    }


def float32_round_bytes(parameters: float, attached: float) -> float:
    """The payload of one device in an uncompressed round: the model down, and an update up.

    No method compresses buffers or sample counts, so that round has the same `attached` bytes as
    the measured round. Counting all buffers instead would make constant buffers look like a saving.
    """
    return 2 * _FLOAT32_BYTES * parameters + attached


def two_way_saving(float32_bytes: float, real_bytes: float) -> float:
    """Return how many times more bytes float32 takes than a run; NaN if the run has no bytes.

    Both counts must cover both directions, and the same devices and rounds.
    """
    return float32_bytes / real_bytes if real_bytes else math.nan


class RoundRoles(NamedTuple):
    """The ids of the devices in a round."""

    asked: Collection[int]  # the participants, including the missing and rejected ones
    accepted: Collection[int]
    attackers: Set[int]  # as the experiment configures them
    planned: int = 0  # [devices] per_round, which absent devices can keep a round from reaching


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


@dataclass(slots=True)
class _Sums:
    """Sums over the rounds. The last axis is the device id, and the names are checkpoint keys."""

    regular_bytes: _Table
    regular_rounds: _Table
    accepted_bytes: _Table  # in the accepted rounds, including setup and recovery
    shared_bytes: _Table  # the estimated part of `accepted_bytes`
    regular_attached: _Attached
    accepted_attached: _Attached
    all_bytes: _Table  # of all rounds and purposes
    asked_rounds: NDArray[np.float64]
    accepted_rounds: NDArray[np.float64]
    participations: NDArray[np.float64]  # including those as an attacker


class DeviceCosts:
    """Each device's bytes in the rounds in which it was not a configured attacker.

    A round is *regular* for a device if it accepted the device's update, and the device had no
    setup or recovery messages in it.
    """

    def __init__(self, devices: int) -> None:
        shape = (len(DIRECTIONS), len(LAYERS), devices)
        self._sums = _Sums(
            regular_bytes=np.zeros(shape),
            regular_rounds=np.zeros(shape),
            accepted_bytes=np.zeros(shape),
            shared_bytes=np.zeros(shape),
            regular_attached=np.zeros((len(DIRECTIONS), devices)),
            accepted_attached=np.zeros((len(DIRECTIONS), devices)),
            all_bytes=np.zeros(shape),
            asked_rounds=np.zeros(devices),
            accepted_rounds=np.zeros(devices),
            participations=np.zeros(devices),
        )
        self._planned_updates = 0

    def add(self, accounts: Accounts, roles: RoundRoles) -> None:
        """Add the next round."""
        sums = self._sums
        is_asked = self._mask(roles.asked)
        is_honest = ~self._mask(roles.attackers)
        is_accepted = self._mask(roles.accepted) & is_honest
        sums.participations += is_asked
        sums.asked_rounds += is_asked & is_honest
        sums.accepted_rounds += is_accepted
        self._planned_updates += max(len(roles.asked), roles.planned)

        counts = {}
        attached = {}
        for purpose, account in accounts.items():
            counts[purpose], shared, attached[purpose] = _by_device(account, is_asked)
            sums.all_bytes += counts[purpose] * is_honest
            if purpose is Purpose.ROUNDS or purpose in _IRREGULAR:
                sums.accepted_bytes += counts[purpose] * is_accepted
                sums.shared_bytes += shared * is_accepted
                sums.accepted_attached += attached[purpose] * is_accepted

        if Purpose.ROUNDS in counts:
            is_regular = _is_regular(counts) & is_accepted
            sums.regular_rounds += is_regular
            sums.regular_bytes += counts[Purpose.ROUNDS] * is_regular
            sums.regular_attached += attached[Purpose.ROUNDS] * is_regular[:, _PAYLOAD]

    def per_round(self) -> Figures:
        """The bytes per round and device: the median of each device's mean over regular rounds.

        A device without a regular round has the mean over its accepted rounds instead. It may be
        honest, so leaving it out would strengthen the attackers.
        """
        sums = self._sums
        has_regular = sums.regular_rounds > 0
        sizes = np.where(has_regular, sums.regular_bytes, sums.accepted_bytes)
        rounds = np.where(has_regular, sums.regular_rounds, sums.accepted_rounds)
        means = sizes / np.maximum(rounds, 1)
        kernel_means = means[:, _TCP:]
        kernel_means[kernel_means == 0] = np.inf  # the layer was not measured for this device

        attached = np.where(has_regular[:, _PAYLOAD], sums.regular_attached, sums.accepted_attached)
        mean_attached = attached / np.maximum(rounds[:, _PAYLOAD], 1)
        return self._figures(means, sums.shared_bytes, mean_attached, ~has_regular)

    def per_device(self, account: Account) -> Figures:
        """The median device's bytes in an account, such as that of the setup."""
        everyone = np.ones(len(self._sums.asked_rounds), bool)
        counts, shared, attached = _by_device(account, everyone)
        figures = self._figures(counts, shared, attached, np.zeros(counts.shape, bool))
        return {
            direction: {layer: layers[layer] for layer in account.bytes[direction]}
            for direction, layers in figures.items()
        }

    def whole_run(self) -> Bytes:
        """The bytes of all rounds so far, if every participant had the median device's traffic.

        This covers all purposes within rounds, such as the first model. The result is
        empty if no honest device has taken part.
        """
        devices = np.flatnonzero(self._sums.accepted_rounds)
        if not len(devices):
            devices = np.flatnonzero(self._sums.asked_rounds)
        if not len(devices):
            return {}

        rates = self._sums.all_bytes[:, :, devices] / self._sums.asked_rounds[devices]
        kernel_rates = rates[:, _TCP:]
        kernel_rates[kernel_rates == 0] = np.inf  # the layer was not measured for this device
        rates.sort()
        known_counts = np.isfinite(rates).sum(axis=2).tolist()

        result: dict[str, dict[str, int]] = {direction: {} for direction in DIRECTIONS}
        for direction, name in enumerate(DIRECTIONS):
            for layer, known in enumerate(known_counts[direction]):
                if 2 * known > len(devices):
                    row = rates[direction, layer]
                    lower, upper = _middle(known)
                    median = float(row[lower] + row[upper]) / 2
                    result[name][LAYERS[layer]] = round(median * self._planned_updates)
        return result

    def rounds_per_device(self) -> float:
        """The mean number of rounds in which a device was asked to reply, if it ever was."""
        participations = self._sums.participations
        return float(participations.sum() / max(int(np.count_nonzero(participations)), 1))

    def grow_to(self, devices: int) -> None:
        """Make room for new devices."""
        grown = {}
        for name, array in asdict(self._sums).items():
            zeros = np.zeros((*array.shape[:-1], devices - array.shape[-1]))
            grown[name] = np.concatenate([array, zeros], axis=-1)
        self._sums = _Sums(**grown)

    def to_json(self) -> dict[str, Any]:
        """All sums as JSON values, for a checkpoint."""
        sums = {name: array.tolist() for name, array in asdict(self._sums).items()}
        return {**sums, "planned_updates": self._planned_updates}

    @classmethod
    def from_json(cls, table: Mapping[str, Any], devices: int) -> Self:
        """The inverse of `to_json`; raises ValueError if a sum has the wrong shape."""
        costs = cls(devices)
        sums = {
            name: np.array(table.get(name, ()), float).reshape(zeros.shape)
            for name, zeros in asdict(costs._sums).items()
        }
        costs._sums = _Sums(**sums)
        costs._planned_updates = int(table["planned_updates"])
        return costs

    def _figures(
        self, counts: _Table, shared: _Table, attached: _Attached, includes_setup: _Mask
    ) -> Figures:
        """Summarize the devices' counts, in which infinity stands for an unknown count."""
        devices = np.flatnonzero(self._sums.accepted_rounds)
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
            median_attached = float(np.median(attached[direction, known]))
            figures[DIRECTIONS[direction]][LAYERS[layer]] = Figure(
                median=float(row[middle].mean()),
                low=float(row[ranked[0]]),
                high=float(row[ranked[-1]]),
                is_estimate=bool(shared[direction, layer, middle].any()),
                includes_setup=bool(includes_setup[direction, layer, middle].any()),
                attached=median_attached if layer == _PAYLOAD and median_attached else 0,
            )
        return figures

    def _mask(self, devices: Collection[int]) -> _Mask:
        count = len(self._sums.asked_rounds)
        if len(devices) == count:
            return np.ones(count, bool)
        mask = np.zeros(count, bool)
        mask[list(devices)] = True
        return mask


def _by_device(account: Account, is_asked: _Mask) -> tuple[_Table, _Table, _Attached]:
    """Return each device's bytes, the part that it shares with others, and the attached part.

    Shared bytes are divided equally among the devices that were asked to reply.
    """
    own = np.zeros((len(DIRECTIONS), len(LAYERS), len(is_asked)))
    attached = np.zeros((len(DIRECTIONS), len(is_asked)))
    for direction, name in enumerate(DIRECTIONS):
        for key, row in account.devices.get(name, {}).items():
            if key == ATTACHED:
                attached[direction, : len(row)] = row
            else:
                own[direction, LAYERS.index(key), : len(row)] = row

    shared = np.zeros(own.shape)
    for stream in account.streams:
        members = [device for device in stream["devices"] if is_asked[device]] or stream["devices"]
        if members:
            directions = (stream["up"], stream["down"])
            counts = np.array([[each.get(layer, 0) for layer in LAYERS] for each in directions])
            shared[:, :, members] += counts[:, :, np.newaxis] / len(members)
    return own + shared, shared, attached


def _is_regular(counts: Mapping[Purpose, _Table]) -> _Mask:
    """Find the counts of a round that were measured, and that no setup or recovery affects."""
    is_regular = counts[Purpose.ROUNDS] > 0
    is_regular[:, _PAYLOAD] = is_regular[:, _MESSAGE]  # a message may have an empty payload

    for purpose in _IRREGULAR:
        if purpose in counts:
            is_unaffected = counts[purpose][:, _MESSAGE] == 0  # by direction and device
            is_regular &= is_unaffected[:, np.newaxis]
            # A transfer causes acknowledgments in the opposite direction.
            is_regular[:, _TCP:] &= is_unaffected.all(axis=0)
    return is_regular


def _middle(count: int) -> tuple[int, int]:
    """The two positions in a sorted sequence whose mean is the median; they may be equal."""
    return (count - 1) // 2, count // 2
