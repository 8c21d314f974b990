"""Give an external attacker its own key, without revealing the directory of the other keys."""

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from cryptography import x509

from comlad.errors import ConfigError
from comlad.system.certificates import identity_of
from comlad.system.files import write_key_file
from comlad.system.tls import PeerIdentity, read_keys
from comlad_deploy.keys.certificates import load_certificate


@contextmanager
def attacker_keys(directory: Path, device: int, *, byzantine: Collection[int]) -> Iterator[Path]:
    """Copy a device's ca.pem, cert.pem and key.pem to a temporary directory, and yield its path.

    Args:
        directory: The directory of `comlad keys`.
        device: The ID of the attacker.
        byzantine: The IDs of all attackers. They may share a certificate, because they may collude.

    Raises:
        ConfigError: The device has no certificate, or its certificate is valid for anybody but
            the attackers.
    """
    keys = read_keys(directory, PeerIdentity.of_devices([device]))
    file = keys.directory / "cert.pem"
    holder = _holder_of(file)
    if device not in holder or not PeerIdentity.of_devices(byzantine).covers(holder):
        problem = f"{file} is for {holder}, but must be for attacker {device} and no honest device"
        fix = "create one key per device with comlad keys NEW_DIR --devices N"
        raise ConfigError(f"{problem}; {fix}", key="--keys", code="conflict")

    with TemporaryDirectory(prefix=f"comlad-device-{device}-") as name:
        copy = Path(name)
        write_key_file(copy / "ca.pem", keys.ca)
        write_key_file(copy / "cert.pem", keys.certificate)
        write_key_file(copy / "key.pem", keys.key, 0o600)
        yield copy


def _holder_of(file: Path) -> PeerIdentity:
    """Read the identity from the certificate, because its directory may have been renamed."""
    certificate = load_certificate(file)
    try:
        return identity_of(certificate)
    except (x509.ExtensionNotFound, ValueError, ConfigError) as error:
        message = f"{file} does not name its holder; create it with comlad keys"
        raise ConfigError(message, key="--keys", code="mismatch") from error
