"""Admit calls by their certificates, which may be revoked or expire during a run.

gRPC does not support revocation lists, so every call is checked here, and open calls end when their
certificate is revoked. Expiry does not end a call; TLS refuses the next connection instead.

The server cannot sign crl.pem. It revokes the certificate of a device that fails an audit by
writing the reason to caught/SERIAL.txt in its own certificate directory.
"""

import asyncio
import logging
import math
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import grpc
import grpc.aio
from cryptography import x509

from comlad.errors import ConfigError, MessageError, Notice, Status, log_notice
from comlad.system.files import exists, remove, replacing
from comlad.system.invitations import acceptance_deadline
from comlad.system.portability import sync_directory
from comlad.system.tcp import Address, parse_peer
from comlad.system.tls import SERVER_IDENTITY, PeerIdentity, parse_identity, read_keys
from comlad_server.network.security.invitations import Guest, Invitations
from comlad_server.network.security.key_files import (
    SERIAL_RANDOM_BITS,
    FileTimes,
    RevocationList,
    expiry_dates,
    file_times,
    log_unusable_change,
    read_audit_revocations,
    read_revocation_list,
)
from comlad_server.records.events.base import Observer
from comlad_server.records.events.defense import CertificatesChecked, revocation_notice
from comlad_server.records.findings import Finding

logger = logging.getLogger(__name__)

# The interval at which the certificate files are checked for changes.
_POLL_S = 1.0
# Expiry dates are reported at least this often, even if nothing has changed.
_REPORT_INTERVAL_S = 3600.0
# A device may have four calls at once: its stream, an earlier stream that has not closed yet, a
# download of its dataset, and a download of its estimator state.
_MAX_CALLS = 4
_Context = grpc.aio.ServicerContext[Any, Any]
_OnRevoked = Callable[[int, str], object]
_STATUS_CODES_BY_NUMBER = {code.value[0]: code for code in grpc.StatusCode}


@dataclass(eq=False, slots=True)
class Call:
    """An admitted gRPC call and its certificate; `end` terminates the call with an error."""

    identity: PeerIdentity | None  # None without TLS
    serial_number: int = 0
    expires: float = 0.0  # Unix time
    end: Callable[[MessageError], object] = lambda _: None
    peer: Address | None = None  # the remote end of its connection


class Peers:
    """Admits calls by their certificates; without `keys` (no TLS), all calls are admitted."""

    def __init__(self, keys: Path | None = None) -> None:
        """Load the revocations from the key directory, if there is one.

        Warns:
            no-revocation-list: The server has no revocation list, so it accepts revoked
                certificates.
                Fix: Copy `crl.pem` from the certificate authority to the server's key directory.
        """
        self._directory = None if keys is None else read_keys(keys, SERVER_IDENTITY).directory
        self._invitations = None if self._directory is None else Invitations(self._directory)
        self._revocation_list = RevocationList()
        # The reasons for revocations by audits, keyed by certificate serial number.
        self._revoked_by_audit: dict[int, str] = {}
        self._calls: defaultdict[PeerIdentity, set[Call]] = defaultdict(set)  # the open calls
        self._joined: dict[int, Call] = {}  # each device's latest stream, even if it has ended
        self._watching: set[Call] = set()  # the calls of the current watchers
        self._should_report = False  # set when the expiry dates may have changed

        if self._directory is not None:
            file = self._directory / "crl.pem"
            if not exists(file):
                notice = Notice(
                    "no-revocation-list",
                    f"{file} is missing, so revoked certificates are accepted; copy it from the CA",
                )
                log_notice(logger, notice)
            self._read_revocations(self._directory)
            self._revoked_by_audit = read_audit_revocations(self._directory)
            for reason in self._revoked_by_audit.values():
                logger.info("refusing a revoked certificate: %s", reason)

    @contextmanager
    def admitted(self, context: _Context, role: str) -> Iterator[Call]:
        """Admit a call of a "device" or "watcher" while the block runs, or raise MessageError.

        A revocation during the block calls `Call.end`, which by default cancels the block.
        """
        identity = peer_identity(context, role)
        peer = parse_peer(context.peer())
        if identity is None:
            yield Call(None, peer=peer)
            return

        (pem,) = context.auth_context()["x509_pem_cert"]  # a list with one entry
        certificate = x509.load_pem_x509_certificate(pem)
        expires = certificate.not_valid_after_utc.timestamp()
        call = Call(identity, certificate.serial_number, expires, peer=peer)
        if refusal := self._revocation_error(call):
            raise refusal
        # This comes before the limit on calls, which a copied invitation must not use up.
        self._check_invitation(context, call, certificate)

        calls = self._calls[identity]
        max_calls = _MAX_CALLS * identity.count
        if role == "device" and len(calls) >= max_calls:
            reason = f"the certificate of {identity} is limited to {max_calls} concurrent calls"
            raise MessageError(reason, Status.RESOURCE_EXHAUSTED, code="unavailable")

        task = asyncio.current_task()
        assert task is not None  # gRPC runs each call in one
        reasons: list[MessageError] = []

        def cancel(reason: MessageError) -> None:
            reasons.append(reason)
            task.cancel()

        call.end = cancel
        calls.add(call)
        self._should_report = True
        try:
            yield call
        except asyncio.CancelledError:
            if not reasons:
                raise
            task.uncancel()
            raise reasons[0] from None
        finally:
            calls.discard(call)
            self._should_report = True

    def add_stream(
        self, devices: Sequence[int], call: Call, *, end: Callable[[MessageError], object]
    ) -> None:
        """Record that these devices have joined on a call. Its revocation now calls `end`."""
        self._joined |= dict.fromkeys(devices, call)
        call.end = end

    def add_watcher(self, call: Call, task: asyncio.Task[Any]) -> None:
        """Protect the connection of a watcher until the task of its call ends."""
        self._watching.add(call)
        task.add_done_callback(lambda _: self._watching.discard(call))

    def protected(self) -> set[Address | None]:
        """Return the addresses of the connections that must not be dropped to make room.

        These are the connections of each device's latest stream and of the current watchers.
        """
        return {call.peer for call in (*self._joined.values(), *self._watching)}

    def revoke_caught(self, serial_number: int, finding: Finding) -> None:
        """Refuse the certificate of a device that an audit excluded, in this and all later runs.

        Warns:
            revocation-not-saved: The server could not save the revocation of a device that failed
                an audit, so later runs would admit it.
                Fix: Run `comlad keys DIR --revoke ID`.
        """
        if self._directory is None or serial_number in self._revoked_by_audit:
            return
        self._revoked_by_audit[serial_number] = finding.sentence

        file = _caught_file(self._directory, serial_number)
        try:
            file.parent.mkdir(exist_ok=True)
            with replacing(file) as draft:
                draft.write(f"{finding.sentence}\n".encode())
            sync_directory(self._directory)
        except OSError as error:
            notice = Notice(
                "revocation-not-saved",
                f"could not save the revocation ({error}); run comlad keys DIR --revoke "
                f"{finding.device}",
                devices=(finding.device,),
            )
            log_notice(logger, notice)
        else:
            text = f"revoked the certificate of device {finding.device}; see {file}"
            log_notice(logger, revocation_notice(text, [finding.device]))

    def restore_caught(self, serial_number: int, finding: Finding) -> None:
        """Undo `revoke_caught`. A revocation by the operator or for a different finding stays."""
        if self._directory is None or self._revoked_by_audit.get(serial_number) != finding.sentence:
            return
        del self._revoked_by_audit[serial_number]
        with suppress(NotADirectoryError):  # it could not be saved
            remove(_caught_file(self._directory, serial_number))
        logger.info("lifted the revocation of the certificate of device %d", finding.device)

    async def monitor(self, observe: Observer, on_revoked: _OnRevoked) -> None:
        """Until cancelled, end the calls of revoked certificates, and report expiry dates.

        `on_revoked` receives the id of each device whose certificate is revoked, and the reason.
        """
        directory = self._directory
        if directory is None:
            return

        last_times: FileTimes = ()
        reported_at = -math.inf
        while True:
            times = file_times(directory, "ca.pem", "cert.pem", "crl.pem")
            if times != last_times:
                last_times = times
                self._should_report = True
                self._update_revocations(directory, on_revoked)

            now = time.monotonic()
            if self._should_report or now - reported_at >= _REPORT_INTERVAL_S:
                self._should_report = False
                reported_at = now
                observe(CertificatesChecked(expires=self._expiry_dates(directory)))
            await asyncio.sleep(_POLL_S)

    def _check_invitation(
        self, context: _Context, call: Call, certificate: x509.Certificate
    ) -> None:
        """Raise MessageError if the certificate is from an invitation that the peer cannot use."""
        deadline = acceptance_deadline(certificate)
        if deadline is None:
            return

        assert self._invitations is not None  # a call has a certificate only with TLS
        assert call.identity is not None
        metadata = dict(context.invocation_metadata() or ())
        guest = Guest(
            identity=call.identity,
            serial_number=call.serial_number,
            deadline=deadline,
            secret=str(metadata.get("authorization", "")),
            host=context.peer() if call.peer is None else call.peer[0],
        )
        self._invitations.admit(guest)

    def _read_revocations(self, directory: Path) -> None:
        """Load crl.pem; raise ConfigError if it is invalid or older than the list in use."""
        file = directory / "crl.pem"
        number = self._revocation_list.number
        (modified_at,) = file_times(directory, file.name)
        is_missing = modified_at is None
        if is_missing and not self._revocation_list.dates_by_serial:
            return  # the constructor has warned

        newer = read_revocation_list(file, read_keys(directory).ca)
        if newer.number < number:
            message = f"{file} (number {newer.number}) is older than the list in use ({number})"
            raise ConfigError(message, key="--keys", code="mismatch")
        self._revocation_list = newer

    def _update_revocations(self, directory: Path, on_revoked: _OnRevoked) -> None:
        """Reload the revocation list, and end the calls of newly revoked certificates."""
        before = self._revocation_list
        try:
            self._read_revocations(directory)
        except ConfigError as error:
            log_unusable_change("revocation list", error)

        after = self._revocation_list
        if (
            after.dates_by_serial == before.dates_by_serial
            and after.superseded == before.superseded
        ):
            return

        logger.info("the revocation list now has %d entries", len(after.dates_by_serial))
        for device, call in self._joined.items():
            date = after.dates_by_serial.get(call.serial_number)
            # An excluded device lowers f. A device that awaits a new key is merely missing.
            if date is not None and call.serial_number not in after.superseded:
                on_revoked(device, f"its certificate was revoked on {date:%Y-%m-%d}")
        for calls in self._calls.values():
            for call in list(calls):
                if refusal := self._revocation_error(call):
                    calls.discard(call)  # so that it is ended once
                    call.end(refusal)

    def _revocation_error(self, call: Call) -> MessageError | None:
        """Return the error for a call whose certificate is revoked, or None if it is not."""
        # The leading bits of a serial number identify the key. Audits ban the key rather than the
        # certificate, so that a renewal does not lift the ban.
        key_id = call.serial_number >> SERIAL_RANDOM_BITS
        for serial_number, sentence in self._revoked_by_audit.items():
            if serial_number >> SERIAL_RANDOM_BITS == key_id:
                reason = f"the certificate of {call.identity} was revoked by an audit: {sentence}"
                return MessageError(reason, Status.PERMISSION_DENIED, code="unexpected")

        if date := self._revocation_list.dates_by_serial.get(call.serial_number):
            reason = f"the certificate of {call.identity} was revoked on {date:%Y-%m-%d}"
            return MessageError(reason, Status.PERMISSION_DENIED, code="unexpected")
        return None

    def _expiry_dates(self, directory: Path) -> dict[str, float]:
        """The expiry times of the server, CA and peer certificates, by directory name."""
        dates = {}
        with suppress(ConfigError):  # the files are being replaced
            dates = expiry_dates(read_keys(directory))
        for identity, calls in self._calls.items():
            for call in calls:  # a watcher may have a certificate for "server" too
                name = identity.directory
                dates[name] = min(call.expires, dates.get(name, math.inf))
        return dates


def _caught_file(directory: Path, serial_number: int) -> Path:
    return directory / "caught" / f"{serial_number:x}.txt"


def peer_identity(context: _Context, role: str) -> PeerIdentity | None:
    """Return the identity in the peer's certificate, or None for a call without TLS.

    Raises:
        MessageError: The certificate does not have exactly one valid name, or it does not fit the
            `role` ("device" or "watcher") that the call requires.
    """
    properties = context.auth_context()
    # Fail closed: any other transport type requires a certificate.
    if properties.get("transport_security_type") == [b"insecure"]:
        return None

    names = [name.decode("ascii", "replace") for name in properties.get("peer_uri", ())]
    try:
        (identity,) = [parse_identity(name) for name in names]
    except ConfigError, ValueError:
        raise MessageError(
            f"the certificate is issued to {', '.join(names)[:200] or 'no name'}, but needs "
            "exactly one name such as urn:comlad:devices:0; create it with comlad keys",
            Status.UNAUTHENTICATED,
        ) from None

    # Devices cannot watch: they must not see each other's addresses.
    is_device = identity.role == "devices"
    needs_device = role == "device"
    if is_device != needs_device:
        reason = f"this call requires a {role} certificate, but the certificate is for {identity}"
        raise MessageError(reason, Status.PERMISSION_DENIED, code="unexpected")
    return identity


async def abort(context: _Context, error: MessageError) -> None:
    """End a call with the status and reason of an error, unless the peer is gone."""
    with suppress(grpc.aio.InternalError):
        await context.abort(_STATUS_CODES_BY_NUMBER[error.status], str(error))
