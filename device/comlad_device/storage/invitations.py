"""Unpack an invitation into an ordinary key directory, together with a secret of this machine.

The server admits an invitation's key only with the first secret that it sees. The secret is
therefore on disk before the device connects. It is kept both in --state and in the default state
directory, because either may change: a new run may have a new --state, and a new container has a
new home directory. An existing secret is never overwritten.
"""

import hashlib
import logging
import os
import secrets
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path
from tempfile import TemporaryDirectory

from cryptography import x509

from comlad.config.checks import read_file
from comlad.errors import ConfigError
from comlad.system.files import move, write_key_file
from comlad.system.invitations import Invitation
from comlad.system.portability import sync_directory
from comlad.system.tls import MACHINE_SECRET_FILE
from comlad_device.storage.state_files import warn_of_unsaved_state

logger = logging.getLogger(__name__)


def unpack_invitation(invitation: Invitation, roots: Sequence[Path]) -> Path:
    """Return the key directory of an invitation, and save the keys in every writable root.

    Args:
        invitation: The result of `read_invitation`.
        roots: The directory of --state, if any, and then the default state directory. If both
            already have the keys, those in the first are used.

    Raises:
        ConfigError: The certificate has expired, or the keys cannot be read, or saved in any root.
    """
    _check_not_expired(invitation)
    # The name depends on the CA too, so a forged invitation cannot send the secret to its server.
    contents = invitation.ca + invitation.certificate + invitation.key
    name = f"invitation-{hashlib.sha256(contents).hexdigest()[:32]}"
    directories = [root / name for root in roots]

    source = _first_existing(directories)
    if source is None:
        # Start with the default directory, so that racing processes with different --state
        # directories all copy the winner's secret.
        source = _create_secret(directories[::-1], invitation)
    secret = read_file(source / MACHINE_SECRET_FILE)

    for directory in directories:
        try:
            _save_keys(directory, invitation, secret)
        except OSError as error:
            if directory == directories[0]:  # a read-only home directory is normal in a container
                warn_of_unsaved_state(f"a copy of the keys in {source} ({error})")
    return _first_existing(directories) or source


def _first_existing(directories: Sequence[Path]) -> Path | None:
    # Unlike Path.is_dir, os.path.isdir is false in a hidden home directory.
    return next((directory for directory in directories if os.path.isdir(directory)), None)


def _create_secret(directories: Sequence[Path], invitation: Invitation) -> Path:
    """Save the keys with a new secret in the first writable directory, and return it."""
    secret = secrets.token_hex(16).encode()
    errors = []
    for directory in directories:
        try:
            _save_keys(directory, invitation, secret)
        except OSError as error:
            errors.append(str(error))
        else:
            return directory

    cause = ", and ".join(errors) or "there is no home directory"
    message = (
        f"cannot save the keys of the invitation ({cause}); pass --state DIR or set "
        "XDG_STATE_HOME, with a directory that outlives this process"
    )
    raise ConfigError(message, key="--state", code="unwritable")


def _save_keys(directory: Path, invitation: Invitation, secret: bytes) -> None:
    """Create a key directory unless it exists; raises OSError if it still does not exist."""
    if os.path.isdir(directory):
        return
    try:
        _create_keys(directory, invitation, secret)
    except OSError:
        if os.path.isdir(directory):  # a different process was faster
            return
        raise
    logger.info(
        "unpacked the invitation of %s into %s, which identifies this machine to the server",
        invitation.identity,
        directory,
    )


def _create_keys(directory: Path, invitation: Invitation, secret: bytes) -> None:
    """Create a key directory atomically; raises OSError if it exists."""
    directory.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    with TemporaryDirectory(prefix=".invitation-", dir=directory.parent) as temporary:
        draft = Path(temporary, "keys")
        draft.mkdir(mode=0o700)
        write_key_file(draft / "ca.pem", invitation.ca)
        write_key_file(draft / "cert.pem", invitation.certificate)
        write_key_file(draft / "key.pem", invitation.key, 0o600)
        write_key_file(draft / MACHINE_SECRET_FILE, secret, 0o600)
        move(draft, directory)
    sync_directory(directory.parent)


def _check_not_expired(invitation: Invitation) -> None:
    """Explain an expired certificate, for which the TLS handshake would fail without a reason."""
    expires = x509.load_pem_x509_certificate(invitation.certificate).not_valid_after_utc
    now = datetime.now(UTC)
    if expires < now:
        message = (
            f"the invitation expired on {expires:%Y-%m-%d %H:%M}, and this host's clock shows "
            f"{now:%Y-%m-%d %H:%M} UTC; ask the server's operator for a new invitation"
        )
        raise ConfigError(message, key="--invitation", code="invalid-value")
