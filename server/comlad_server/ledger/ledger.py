"""The bytes of a whole run: the sum of its round records, plus the bytes that are in no record."""

from collections.abc import Mapping
from functools import reduce
from typing import Any, Self

import msgspec
from msgspec import Struct

from comlad_server.ledger.accounts import (
    Account,
    Accounts,
    Bytes,
    Purpose,
    add_accounts,
    add_bytes,
    total_of,
)
from comlad_server.ledger.byte_count import Framing, Overhead, overhead
from comlad_server.ledger.figures import DeviceCosts, Figures, RoundRoles


class TrafficSummary(Struct, frozen=True):
    """The key `traffic` of summary.json. The figures are empty without an honest update."""

    total: Account  # all bytes of the run, including those of attackers
    purposes: Accounts = {}  # they add up to `total`
    per_round: Figures = {}  # the bytes per round and device
    per_device: Mapping[Purpose, Figures] = {}  # in the whole run, for all purposes except rounds


class _SavedLedger(Struct, forbid_unknown_fields=True):
    devices: int
    recorded: Accounts
    framing: Framing
    costs: dict[str, Any]


class Ledger:
    """Adds up the traffic of a run with `devices` devices."""

    def __init__(self, devices: int = 0) -> None:
        self._devices = devices
        self._recorded: Accounts = {}
        self._unrecorded: Accounts = {}
        self._framing: Framing = {}
        self._costs = DeviceCosts(devices)
        self._final: TrafficSummary | None = None

    def add_round(self, accounts: Accounts, framing: Framing, roles: RoundRoles | None) -> None:
        """Add a round's record. `roles` is None if it was read without the bytes of each device."""
        self._recorded = add_accounts(self._recorded, accounts)
        self._framing = add_bytes(self._framing, framing)
        if roles is not None:
            self._costs.add(accounts, roles)

    def set_unrecorded(self, accounts: Accounts) -> None:
        """Set the total of the bytes that are in no round record, such as those of joins."""
        self._unrecorded = accounts

    def finish(self, final: TrafficSummary) -> None:
        """Take the summary of a run that has ended."""
        self._final = final

    def summary(self) -> TrafficSummary:
        """The totals by purpose, and the bytes of the median device."""
        if self._final is not None:
            return self._final

        accounts = add_accounts(self._recorded, self._unrecorded)
        purposes = {purpose: each.padded(self._devices) for purpose, each in accounts.items()}
        per_device: dict[Purpose, Figures] = {
            purpose: self._costs.per_device(account)
            for purpose, account in purposes.items()
            if purpose is not Purpose.ROUNDS
        }
        return TrafficSummary(
            total=Account.empty(self._devices) + total_of(purposes, self._devices),
            purposes=purposes,
            per_round=self._costs.per_round(),
            per_device=per_device,
        )

    def recorded(self) -> Account:
        """The sum of the round records, over all purposes."""
        return total_of(self._recorded, self._devices).padded(self._devices)

    def recorded_bytes(self) -> Bytes:
        """The same as `recorded().bytes`, in a time that does not depend on the devices."""
        totals = [account.bytes for account in self._recorded.values()]
        return reduce(add_bytes, totals) if totals else Account.empty(0).bytes

    def overhead(self) -> dict[str, Overhead]:
        """The protocol overhead of the round records; empty if TCP bytes were not counted."""
        return overhead(self.recorded_bytes(), self._framing)

    def whole_run(self) -> Bytes:
        """The bytes by which runs are compared; see `DeviceCosts.whole_run`."""
        return self._costs.whole_run() or self.recorded_bytes()

    def rounds_per_device(self) -> float:
        """The mean number of rounds in which a device has taken part."""
        return self._costs.rounds_per_device()

    def grow_to(self, devices: int) -> None:
        """Make room for new devices."""
        if devices > self._devices:
            self._devices = devices
            self._costs.grow_to(devices)

    def to_json(self) -> dict[str, Any]:
        """The sums of the round records as JSON values, for a checkpoint."""
        saved = _SavedLedger(self._devices, self._recorded, self._framing, self._costs.to_json())
        return dict(msgspec.to_builtins(saved))

    @classmethod
    def from_json(cls, table: object) -> Self:
        """The inverse of `to_json`; raises ValueError for an unknown key or a wrong type."""
        saved = msgspec.convert(table, _SavedLedger)
        ledger = cls(saved.devices)
        ledger._recorded = saved.recorded
        ledger._framing = saved.framing
        ledger._costs = DeviceCosts.from_json(saved.costs, saved.devices)
        return ledger

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Ledger) and self.to_json() == other.to_json()

    __hash__ = None  # type: ignore[assignment]  # a ledger is mutable
