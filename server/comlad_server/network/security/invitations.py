"""Bind the key of an invitation to the first machine that uses it.

A machine that unpacks an invitation creates a random secret, and sends it with every call. The
server saves a digest of the first secret that arrives before the invitation's deadline. From then
on, it admits the key only with that secret.

These records must outlive a run, so they are not among its results. They are the files
accepted/SERIAL.json in the server's key directory or, if that is read-only, in its state directory.
The server reads them again for each call, because several servers may share them.
"""

import hashlib
import logging
import os
import secrets
import time
from collections import defaultdict
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

import msgspec

from comlad.errors import MessageError, Notice, Status, log_notice
from comlad.system.files import discard, move, open_synced, state_home
from comlad.system.portability import if_supported, sync_directory
from comlad.system.tls import PeerIdentity

logger = logging.getLogger(__name__)

# A guest with many addresses must not flood the log.
_MAX_WARNINGS_PER_INVITATION = 20
_REPLACE = "send a new one from comlad keys DIR --invite ID --server HOST:PORT --replace"
_ASK_AGAIN = "ask the server's operator for a new invitation"


class Guest(NamedTuple):
    """A peer whose certificate comes from an invitation."""

    identity: PeerIdentity
    serial_number: int
    deadline: int  # Unix time
    secret: str  # empty if the call has none
    host: str  # its IP address


class Acceptance(msgspec.Struct, frozen=True):
    """The machine that has accepted an invitation."""

    secret_sha256: str
    host: str  # its IP address at that time
    date: str


class _DamagedRecordError(OSError):
    """A record exists, but does not say which machine has accepted the invitation."""


class Invitations:
    """The accepted invitations of the server whose key directory is `keys`."""

    def __init__(self, keys: Path) -> None:
        self._directories = [keys / "accepted"]
        with suppress(RuntimeError):  # there is no home directory
            self._directories.append(state_home() / "accepted")
        self._warnings: defaultdict[int, set[Notice]] = defaultdict(set)  # by serial number

    def admit(self, guest: Guest) -> None:
        """Admit the machine that has accepted the invitation, or accept it for this one.

        Raises:
            MessageError: The guest is refused. The status is UNAVAILABLE if the server cannot read
                or save its record, so that the guest tries again.

        Warns:
            invitation-copied: A device was refused, because a different machine has already
                accepted its invitation.
                Fix: If that machine is lost or unknown, send a new invitation with
                `comlad keys DIR --invite ID --replace`.
        """
        name = f"the invitation of {guest.identity}"
        if not guest.secret:
            problem = f"the key of {name} was used without the secret of its machine"
            text = f"refused {guest.host}: {problem}"
            self._warn(guest, _refusal_notice(text))
            raise _refusal(f"{problem}; pass the invitation file as --invitation")

        try:
            acceptance = self.find(guest.serial_number) or self._accept(guest)
        except _DamagedRecordError as error:
            text = (
                f"refused {guest.host}, because the record of {name} is damaged ({error}); "
                f"restore that file from a backup, or {_REPLACE}"
            )
            self._warn(guest, _refusal_notice(text))
            reason = f"the server's record of {name} is damaged; {_ASK_AGAIN}"
            raise MessageError(reason, Status.UNAVAILABLE, code="unavailable") from error
        except OSError as error:
            text = (
                f"refused {guest.host}, because the server cannot keep a record of {name} "
                f"({error}); make {self._directories[0]} writable, or set XDG_STATE_HOME to a "
                "writable directory that outlives the server"
            )
            self._warn(guest, _refusal_notice(text))
            reason = f"the server cannot keep a record of {name}; its log gives the reason"
            raise MessageError(reason, Status.UNAVAILABLE, code="unavailable") from error

        if acceptance.secret_sha256 != _digest(guest.secret):
            notice = Notice(
                "invitation-copied",
                f"refused {guest.host}: a different machine ({acceptance.host}) accepted {name} on "
                f"{acceptance.date}; if that machine is lost or is not your guest's, "
                f"{_REPLACE}",
            )
            self._warn(guest, notice)
            problem = f"{name} was already accepted by a different machine"
            raise _refusal(f"{problem}, or with a different state directory; {_ASK_AGAIN}")

    def find(self, serial_number: int) -> Acceptance | None:
        """Read the record of an invitation; raises OSError if it may exist but is unreadable."""
        for directory in self._directories:
            if os.path.isdir(directory):  # unlike Path.is_dir, false in a hidden home directory
                with suppress(FileNotFoundError):
                    return _read_record(_record_file(directory, serial_number))
        return None

    def _accept(self, guest: Guest) -> Acceptance:
        """Save the guest as the invitation's machine, and return the record that now exists."""
        name = f"the invitation of {guest.identity}"
        if time.time() > guest.deadline:
            problem = f"{name} expired on {_format_time(guest.deadline)} before it was accepted"
            text = f"refused {guest.host}: {problem}; {_REPLACE}"
            self._warn(guest, _refusal_notice(text))
            raise _refusal(f"{problem}; {_ASK_AGAIN}")

        acceptance = Acceptance(_digest(guest.secret), guest.host, _format_time(time.time()))
        errors = []
        for directory in self._directories:
            file = _record_file(directory, guest.serial_number)
            try:
                is_first = _create_record(file, acceptance)
            except OSError as error:
                errors.append(str(error))
                continue
            if not is_first:  # a different server has just written it
                return _read_record(file)
            logger.info("%s accepted %s; the record is %s", guest.host, name, file)
            return acceptance
        raise OSError(", and ".join(errors))

    def _warn(self, guest: Guest, notice: Notice) -> None:
        """Log a refusal once, however often the guest tries again."""
        logged = self._warnings[guest.serial_number]
        if notice not in logged and len(logged) < _MAX_WARNINGS_PER_INVITATION:
            logged.add(notice)
            log_notice(logger, notice)


def _create_record(file: Path, acceptance: Acceptance) -> bool:
    """Write a record to disk, or return False if it exists. A failure leaves no record behind."""
    file.parent.mkdir(parents=True, exist_ok=True)
    draft = file.with_suffix(f".{secrets.token_hex(8)}.draft")
    try:
        with open_synced(draft) as stream:
            stream.write(msgspec.json.encode(acceptance))
        _publish(draft, file)
    except FileExistsError:
        return False
    finally:
        discard(draft)

    try:
        sync_directory(file.parent)
        sync_directory(file.parent.parent)
    except OSError:
        file.unlink()
        raise
    return True


def _publish(draft: Path, file: Path) -> None:
    """Give a complete draft its final name; raises FileExistsError if that name is taken."""
    with if_supported():
        os.link(draft, file)
        return

    # Without hard links, reserve the name, because a rename would replace another server's record.
    # Only a crash between these two steps leaves an empty record.
    file.touch(exist_ok=False)
    try:
        move(draft, file)
    except OSError:
        file.unlink()
        raise


def _read_record(file: Path) -> Acceptance:
    try:
        return msgspec.json.decode(file.read_bytes(), type=Acceptance)
    except ValueError as error:
        raise _DamagedRecordError(str(file)) from error


def _record_file(directory: Path, serial_number: int) -> Path:
    return directory / f"{serial_number:x}.json"


def _digest(secret: str) -> str:
    return hashlib.sha256(secret.encode()).hexdigest()


def _format_time(unix_time: float) -> str:
    return f"{datetime.fromtimestamp(unix_time, UTC):%Y-%m-%d %H:%M} UTC"


def _refusal_notice(text: str) -> Notice:
    """The operator's warning about a guest that may be legitimate.

    Warns:
        invitation-refused: A device was refused, because its invitation has expired, was used
            without the secret of its machine, or has no usable record on the server.
            Fix: See the reason in the message. `comlad keys DIR --invite ID --replace` creates a
            new invitation.
    """
    return Notice("invitation-refused", text)


def _refusal(reason: str) -> MessageError:
    return MessageError(reason, Status.PERMISSION_DENIED, code="unexpected")
