"""Events of devices: their connections, and their statements about themselves."""

from collections.abc import Hashable
from dataclasses import replace
from typing import Any, Self

from comlad.errors import Notice
from comlad.rounds.stages.failure import FailureReason
from comlad_server.records.events.base import Event
from comlad_server.records.events.script_versions import versions_notice
from comlad_server.records.events.text import format_devices


class ProcessEvent(Event, frozen=True):
    """An event that a device process can cause at will, so the log limits its rate."""

    devices: list[int]

    def rate_limit_key(self) -> Hashable:
        return self.devices[0]


class DevicesJoined(ProcessEvent, frozen=True, tag="joined"):
    """A device process has joined. Its version and role are only claims."""

    address: str
    version: str
    role: str

    def message(self) -> str:
        return (
            f"{format_devices(self.devices)} joined from {self.address}, stating version "
            f"{self.version} and role {self.role}"
        )


class DevicesReady(ProcessEvent, frozen=True, tag="ready"):
    """A device process has finished its setup, and now receives rounds."""

    peer: str

    def message(self) -> str:
        return f"{format_devices(self.devices)} ready"


class SetupAbandoned(ProcessEvent, frozen=True, tag="not_ready"):
    """A device process has disconnected before it was ready."""

    peer: str

    def message(self) -> Notice:
        text = (
            f"{format_devices(self.devices)} at {self.peer} disconnected during setup; see the "
            "device log for the reason"
        )
        return _disconnection_notice(text, self.devices)


class DevicesDisconnected(ProcessEvent, frozen=True, tag="gone"):
    """A device process has disconnected after it was ready."""

    def message(self) -> Notice:
        text = f"{format_devices(self.devices)} disconnected"
        return _disconnection_notice(text, self.devices)


class ConnectionReplaced(ProcessEvent, frozen=True, tag="replaced"):
    """A new connection has taken over the devices of an older one."""

    address: str
    previous: str  # the address of the older connection

    def message(self) -> Notice:
        text = (
            f"{format_devices(self.devices)} reconnected from {self.address}; closed the old "
            f"connection from {self.previous}"
        )
        return _disconnection_notice(text, self.devices)


def _disconnection_notice(text: str, devices: list[int]) -> Notice:
    """The warning about a connection that has ended.

    Warns:
        device-disconnected: A device's connection has ended, or a new connection has replaced it.
            Fix: A running device reconnects by itself. If the device has exited, read its log, and
            restart it.
    """
    return Notice("device-disconnected", text, tuple(devices))


class StateRestored(Event, frozen=True, tag="recovered"):
    """A device has fetched the server's copy of its estimator state."""

    round: int
    device: int

    def message(self) -> str:
        return f"restored the lost estimator state of device {self.device}"


class StateLost(Event, frozen=True, tag="lost_state"):
    """A device has lost state of which the server has no complete copy.

    Warns:
        device-state-lost: A device restarted without its training state, so the results may differ
            from those of an uninterrupted run.
            Fix: Give the device a --state directory that survives restarts.
    """

    round: int
    device: int

    def message(self) -> Notice:
        text = (
            f"device {self.device} lost its state, which the server cannot fully restore; the "
            "results may differ from those of an uninterrupted run"
        )
        return Notice("device-state-lost", text, (self.device,))


class ArithmeticMatched(Event, frozen=True, tag="arithmetic_match"):
    """A process has computed the same test gradient as the server."""

    devices: list[int]
    build: str

    def message(self) -> str:
        return f"{format_devices(self.devices)}: floating-point results match the server's"


class ArithmeticDiffered(Event, frozen=True, tag="arithmetic_mismatch"):
    """A process's test gradient differs from the server's.

    Warns:
        arithmetic-mismatch: A device rounds differently from the server, so the run may not be
            bitwise reproducible. If rounding changes what a compressor selects, DRACO counts the
            device as Byzantine in that round.
            Fix: If you need identical results, use the same CPU type and library builds on all
            hosts.
    """

    devices: list[int]
    build: str

    def message(self) -> Notice:
        text = (
            f"{format_devices(self.devices)}: floating-point results differ from the server's "
            f"({self.build}); the run may not be bitwise reproducible"
        )
        return Notice("arithmetic-mismatch", text, tuple(self.devices))


class SampleCountChanged(Event, frozen=True, tag="samples"):
    """A device claims a new number of samples."""

    device: int
    samples: int
    before: int

    def message(self) -> str:
        claim = f"{self.samples:,} samples instead of {self.before:,}"
        return f"device {self.device} now claims {claim}; rounds.jsonl has all its counts"


class ScriptVersionReported(ProcessEvent, frozen=True, tag="version"):
    """Devices have stated the version of their training script."""

    sites: str  # the devices with their names, as in "device 2 (Lyon)"
    version: str

    def message(self) -> str:
        return f"{self.sites} reports the script version {self.version}"


class ScriptVersionChanged(ProcessEvent, frozen=True, tag="version_changed"):
    """Devices have rejoined with a different version of their script."""

    previous: str
    sites: str
    version: str

    def message(self) -> Notice:
        text = f"{self.sites} has changed its script version from {self.previous} to {self.version}"
        return versions_notice(text, self.devices)


class ScriptVersionsDiffer(ProcessEvent, frozen=True, tag="versions_differ"):
    """The devices that have just joined reveal that the script versions differ."""

    notice: Notice

    def message(self) -> Notice:
        return replace(self.notice, devices=tuple(self.devices))

    def to_json(self) -> dict[str, Any]:
        return dict(event=self.name(), devices=self.devices, reason=self.notice.text)


class ScriptFailed(ProcessEvent, frozen=True, tag="site_failed"):
    """A training script has failed, or has skipped a round.

    Warns:
        script-failed: A device reports that its training script has failed or has no update.
            Fix: Read the script's output at that site, and restart the device if it has exited.
    """

    sites: str
    is_final: bool  # whether the last round has closed
    reason: FailureReason
    text: str  # the explanation from the device; may be empty

    def message(self) -> Notice:
        text = f"{self.sites} reports a failure: {self.reason.value}"
        if self.text:
            text += f": {self.text!r}"  # quoted, because it comes from the device
        return Notice("script-failed", text, tuple(self.devices))

    def rate_limit_key(self) -> Hashable:
        # Skipped rounds must not use up the lines for a crash.
        return self.devices[0], self.reason

    def sanitized(self) -> Self:
        return self  # this reason is not free text
