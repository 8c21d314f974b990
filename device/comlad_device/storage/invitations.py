"""Unpack an invitation into an ordinary key directory, together with a secret of this machine.

The server admits an invitation's key only with the first secret that it sees. The secret is
therefore on disk before the device connects, and all processes that share a state directory get the
same secret.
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

from comlad.errors import ConfigError
from comlad.system.files import write_key_file
from comlad.system.invitations import Invitation
from comlad.system.portability import sync_directory
from comlad.system.tls import MACHINE_SECRET_FILE

logger = logging.getLogger(__name__)


def unpack_invitation(invitation: Invitation, roots: Sequence[Path]) -> Path:
    """Return the key directory of an invitation, and create it on the first call.

    Args:
        invitation: The result of `read_invitation`.
        roots: The state directories that may already contain the keys. New keys go into the first.

    Raises:
        ConfigError: The certificate has expired, or the keys cannot be saved.
    """
    _check_not_expired(invitation)
    # The name depends on the CA too, so a forged invitation cannot send the secret to its server.
    contents = invitation.ca + invitation.certificate + invitation.key
    name = f"invitation-{hashlib.sha256(contents).hexdigest()[:32]}"
    for root in roots:
        if os.path.isdir(root / name):  # unlike Path.is_dir, false in a hidden home directory
            return root / name

    if not roots:
        raise _unwritable("there is no home directory")
    directory = roots[0] / name
    try:
        _create_keys(directory, invitation)
    except OSError as error:
        if not os.path.isdir(directory):  # otherwise, a different process was faster
            raise _unwritable(str(error)) from error
    logger.info(
        "unpacked the invitation of %s into %s; keep that directory, because it identifies this "
        "machine to the server",
        invitation.identity,
        directory,
    )
    return directory


def _create_keys(directory: Path, invitation: Invitation) -> None:
    """Create a key directory atomically; raises OSError if it exists."""
    directory.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    with TemporaryDirectory(prefix=".invitation-", dir=directory.parent) as temporary:
        draft = Path(temporary, "keys")
        draft.mkdir(mode=0o700)
        write_key_file(draft / "ca.pem", invitation.ca)
        write_key_file(draft / "cert.pem", invitation.certificate)
        write_key_file(draft / "key.pem", invitation.key, 0o600)
        write_key_file(draft / MACHINE_SECRET_FILE, secrets.token_hex(16).encode(), 0o600)
        draft.rename(directory)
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


def _unwritable(cause: str) -> ConfigError:
    problem = f"cannot save the keys of the invitation ({cause})"
    fix = "pass --state DIR or set XDG_STATE_HOME, with a directory that outlives this process"
    return ConfigError(f"{problem}; {fix}", key="--state", code="unwritable")
