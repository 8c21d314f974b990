"""Events of the defenses: rejected messages and peers, certificates, and audits."""

from collections.abc import Hashable, Mapping, Sequence
from typing import Any, ClassVar, Self

from comlad.errors import Notice, join_names
from comlad_server.records.events.base import Event
from comlad_server.records.events.text import format_devices
from comlad_server.records.findings import Finding, RollbackRecord
from comlad_server.records.json_values import from_json_values, to_json_values


class ReplyRejected(Event, frozen=True, tag="rejected"):
    """A reply to the open round is invalid."""

    round: int
    device: int
    reason: str

    def message(self) -> Notice:
        text = f"rejected reply of device {self.device}: {self.reason}"
        return _rejection_notice(text, self.device)


class StrayReply(Event, frozen=True, tag="stray"):
    """A device has sent a reply that the open round does not expect."""

    round: int
    device: int
    reason: str

    def message(self) -> Notice:
        text = f"stray reply of device {self.device}: {self.reason}"
        return _rejection_notice(text, self.device)

    def rate_limit_key(self) -> Hashable:
        return self.device  # a straggler sends a stray reply in every round


class StrayRepliesCounted(Event, frozen=True, tag="stray"):
    """The total of a device's stray replies in a round. The log shows only the first reply."""

    round: int
    device: int
    times: int

    def message(self) -> Notice:
        text = f"{self.times} stray replies of device {self.device} in round {self.round}"
        return _rejection_notice(text, self.device)


def _rejection_notice(text: str, device: int) -> Notice:
    """The warning about replies that no round uses.

    Warns:
        reply-rejected: A reply was invalid or unexpected, such as a reply to an earlier round, so
            the server does not use it.
            Fix: No action is needed if the device is an attacker. Otherwise, check its log.
    """
    return Notice("reply-rejected", text, (device,))


class DevicesCutOff(Event, frozen=True, tag="cut_off"):
    """The server has ended a stream that violated the protocol.

    Warns:
        device-cut-off: A device violated the protocol. It may rejoin after a delay.
            Fix: No action is needed if the device is an attacker. Otherwise, correct the stated
            fault in its program.
    """

    devices: list[int]
    reason: str

    def message(self) -> Notice:
        text = f"cut off {format_devices(self.devices)}: {self.reason}"
        return Notice("device-cut-off", text, tuple(self.devices))


class StrangerRejected(Event, frozen=True, tag="stranger"):
    """A connection was rejected before it joined the run.

    Warns:
        connection-rejected: The server refused a peer, for example because of its device IDs or its
            certificate.
            Fix: If the peer is one of your devices, check its --device and --keys.
    """

    reason: str
    times: int = 0  # set by the log: the number of rejections since its last line

    log_interval_s: ClassVar[float] = 1.0

    def message(self) -> Notice:
        text = f"rejected connection: {self.reason}"
        if self.times > 1:
            text += f" ({self.times} since the last report)"
        return Notice("connection-rejected", text)


class CertificateRevoked(Event, frozen=True, tag="revoked"):
    """The server has ended a stream because its certificate was revoked."""

    devices: list[int]
    reason: str

    def message(self) -> Notice:
        text = f"closed the connection of {format_devices(self.devices)}: {self.reason}"
        return revocation_notice(text, self.devices)


def revocation_notice(text: str, devices: Sequence[int]) -> Notice:
    """The warning that the server refuses devices from now on.

    Warns:
        certificate-revoked: The operator or an audit has revoked a device's certificate, so the
            server refuses it in this and all later runs.
            Fix: No action is needed if the revocation was intended. Otherwise, issue a new
            certificate with `comlad keys`.
    """
    return Notice("certificate-revoked", text, tuple(devices))


class CertificatesChecked(Event, frozen=True, tag="certificates"):
    """The expiry dates of all certificates in use have been read."""

    expires: Mapping[str, float]  # Unix times, by the name of the certificate


class CertificatesExpiring(Event, frozen=True, tag="certificates"):
    """The log's selection of the certificates that expire soon, on the same date.

    Warns:
        certificates-expiring: Certificates expire soon. Their owners cannot connect afterward.
            Fix: [Renew them](../guides/multi-host.md#list-and-renew-keys) with `comlad keys`.
    """

    expires: Mapping[str, float]
    date: str

    log_interval_s: ClassVar[float] = 86400.0  # for each certificate

    def message(self) -> Notice:
        names = join_names(list(self.expires))
        text = f"certificates expire on {self.date}: {names}; renew them with comlad keys"
        return Notice("certificates-expiring", text)

    def to_json(self) -> dict[str, Any]:
        return dict(event=self.name(), expires=self.expires)


class AuditFailed(Event, frozen=True, tag="caught"):
    """An audit has produced a finding about a device.

    Warns:
        audit-failed: A device's update differs from the recomputed one.
            Fix: No action is needed if the device is an attacker. Otherwise, compare its data, code
            and hardware with the server's.
    """

    round: int
    device: int
    out: bool  # whether the device is banned
    reason: str

    in_json_output = True

    def message(self) -> Notice:
        return Notice("audit-failed", self.reason, (self.device,))

    @classmethod
    def of(cls, finding: Finding) -> Self:
        return cls(
            round=finding.round, device=finding.device, out=finding.is_ban, reason=finding.sentence
        )


class SearchStarted(Event, frozen=True, tag="searching"):
    """The search for earlier wrong updates of newly excluded devices has begun."""

    devices: list[int]

    in_json_output = True

    def message(self) -> Notice:
        text = f"recomputing the earlier updates of {format_devices(self.devices)}"
        return _rollback_notice(text, self.devices)


class RollbackDecided(Event, frozen=True, tag="rollback"):
    """The search for wrong updates has ended, with or without a rollback."""

    record: RollbackRecord
    reason: str

    in_json_output = True

    @classmethod
    def of(cls, record: RollbackRecord) -> Self:
        return cls(record=record, reason=record.sentence)

    def message(self) -> Notice:
        return _rollback_notice(self.reason, self.record.devices)

    def to_json(self) -> dict[str, Any]:
        return dict(event=self.name(), **to_json_values(self.record), reason=self.reason)

    @classmethod
    def from_json(cls, fields: Mapping[str, Any]) -> Self:
        return cls.of(from_json_values(fields, RollbackRecord))


def _rollback_notice(text: str, devices: Sequence[int]) -> Notice:
    """The warning at the start and at the end of a search for wrong updates.

    Warns:
        rollback: Training pauses while the server recomputes the earlier updates of excluded
            devices. A second message says whether it has rolled back any rounds.
            Fix: No action is needed, because the run repeats the discarded rounds.
    """
    return Notice("rollback", text, tuple(devices))
