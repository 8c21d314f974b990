"""Byte counts as immutable values. Their field names are keys in the result files.

A layer is absent if it was not measured. A sum has every layer that any of its terms has, so one
connection without counters does not remove a layer for the others.
"""

import operator
from collections.abc import Mapping
from enum import IntEnum, StrEnum
from functools import reduce
from itertools import zip_longest
from typing import TypedDict

from msgspec import Struct


class Direction(IntEnum):
    UP = 0  # from a device to the server
    DOWN = 1


class Layer(IntEnum):
    """The protocol layer at which bytes are counted; each layer includes the previous one."""

    PAYLOAD = 0  # encoded vectors: values, indices, permutations
    MESSAGE = 1  # serialized protobuf messages
    TCP = 2  # the connection, from the kernel's counters: HTTP/2 and TLS included
    LINK = 3  # the packets on the wire: all headers included


class Purpose(StrEnum):
    """The reason why bytes were sent."""

    SETUP = "setup"  # handshakes, software, data, the first model and the final model
    ROUNDS = "rounds"  # one download and one reply per device and round
    RECOVERY = "recovery"  # rejoins, repeated transfers, lost states and unfinished rounds
    UNREQUESTED = "unrequested"  # needless calls, and rejected or late messages


# The keys of the directions and the layers in result files.
DIRECTIONS = tuple(direction.name.lower() for direction in Direction)
LAYERS = tuple(layer.name.lower() for layer in Layer)
# In `Account.devices`, the key of the payload that no method compresses: buffers and sample counts.
# It is not a layer, and is absent without such bytes. Each receiver of a download has all of them.
ATTACHED = "attached"

# By direction and layer: a total, or a number for each device id.
Bytes = Mapping[str, Mapping[str, int]]
DeviceBytes = Mapping[str, Mapping[str, list[int]]]


class StreamBytes(TypedDict):
    """The bytes that several devices share, by layer. Without ids, they belong to no device."""

    devices: list[int]
    up: dict[str, int]
    down: dict[str, int]


class Account(Struct, frozen=True, gc=False):
    """Bytes by direction and layer. `devices` and `streams` add up to `bytes`."""

    bytes: Bytes
    devices: DeviceBytes  # it omits a layer at which no device has its own bytes
    streams: list[StreamBytes] = []

    @classmethod
    def empty(cls, devices: int) -> Account:
        """An account without traffic, for this many devices."""
        layers = LAYERS[: Layer.TCP]
        return cls(
            bytes={direction: dict.fromkeys(layers, 0) for direction in DIRECTIONS},
            devices={
                direction: {layer: [0] * devices for layer in layers} for direction in DIRECTIONS
            },
        )

    def __add__(self, other: Account) -> Account:
        return Account(
            bytes=add_bytes(self.bytes, other.bytes),
            devices=_add_device_bytes(self.devices, other.devices),
            streams=_add_streams(self.streams, other.streams),
        )

    @property
    def no_device(self) -> Bytes:
        """The bytes that belong to no device; empty if there are none."""
        for stream in self.streams:
            if not stream["devices"]:
                return {"up": stream["up"], "down": stream["down"]}
        return {}

    def receivers(self, layer: str) -> set[int]:
        """The ids of the devices that have been sent any bytes at a layer."""
        own_counts = self.devices.get("down", {}).get(layer, ())
        devices = {device for device, count in enumerate(own_counts) if count}
        for stream in self.streams:
            if stream["down"].get(layer):
                devices.update(stream["devices"])
        return devices

    def padded(self, devices: int) -> Account:
        """Add zeros for the devices that were added after these bytes were counted."""
        by_device = {
            direction: {layer: row + [0] * (devices - len(row)) for layer, row in layers.items()}
            for direction, layers in self.devices.items()
        }
        return Account(self.bytes, by_device, self.streams)


# A purpose without traffic is absent.
Accounts = Mapping[Purpose, Account]
_PURPOSES = tuple(Purpose)  # a tuple is much faster to iterate over than an enum


def add_accounts(first: Accounts, second: Accounts) -> Accounts:
    """Add the accounts of each purpose."""
    sums = dict(first)
    for purpose, account in second.items():
        sums[purpose] = sums[purpose] + account if purpose in sums else account
    return {purpose: sums[purpose] for purpose in _PURPOSES if purpose in sums}


def total_of(accounts: Accounts, devices: int) -> Account:
    """The sum over all purposes, for a run with this many devices."""
    if not accounts:
        return Account.empty(devices)
    return reduce(operator.add, accounts.values())


def as_unfinished(accounts: Accounts) -> Accounts:
    """Charge the bytes of a round without a record to recovery, unless they were unrequested."""
    result: Accounts = {}
    for purpose, account in accounts.items():
        new_purpose = purpose if purpose is Purpose.UNREQUESTED else Purpose.RECOVERY
        result = add_accounts(result, {new_purpose: account})
    return result


def outermost[T](layers: Mapping[str, T]) -> T:
    """The value at the outermost layer that was measured; raises ValueError if there is none."""
    return layers[max(layers, key=LAYERS.index)]


def add_bytes(first: Bytes, second: Bytes) -> Bytes:
    """Add two tables of counts by direction."""
    return {
        direction: _add_counts(first.get(direction, {}), second.get(direction, {}))
        for direction in DIRECTIONS
    }


def _add_counts(first: Mapping[str, int], second: Mapping[str, int]) -> dict[str, int]:
    sums = dict(first)
    for name, count in second.items():
        sums[name] = sums.get(name, 0) + count
    return sums


def _add_device_bytes(first: DeviceBytes, second: DeviceBytes) -> DeviceBytes:
    sums = {direction: dict(layers) for direction, layers in first.items()}
    for direction, layers in second.items():
        summed_layers = sums.setdefault(direction, {})
        for layer, row in layers.items():
            summed_layers[layer] = _add_rows(summed_layers.get(layer, []), row)
    return sums


def _add_rows(first: list[int], second: list[int]) -> list[int]:
    if len(first) == len(second):  # the usual case, and the faster one
        return list(map(operator.add, first, second, strict=True))
    return [left + right for left, right in zip_longest(first, second, fillvalue=0)]


def _add_streams(first: list[StreamBytes], second: list[StreamBytes]) -> list[StreamBytes]:
    if not second:
        return first

    sums = {tuple(stream["devices"]): stream for stream in first}
    for stream in second:
        devices = tuple(stream["devices"])
        earlier = sums.get(devices, StreamBytes(devices=[], up={}, down={}))
        sums[devices] = StreamBytes(
            devices=stream["devices"],
            up=_add_counts(earlier["up"], stream["up"]),
            down=_add_counts(earlier["down"], stream["down"]),
        )
    return [sums[devices] for devices in sorted(sums)]
