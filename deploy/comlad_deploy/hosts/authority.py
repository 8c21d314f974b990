"""The certificate authority (CA) of one run. Its key exists only in this process's memory."""

from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric import ec

from comlad.system.files import write_key_file
from comlad.system.tls import SERVER_IDENTITY, PeerIdentity
from comlad_deploy.keys import certificates
from comlad_server.network.security.key_files import RevocationList

# The certificates are useless after the run. Dates would only exclude hosts with a wrong clock.
_VALID_FROM = datetime(1970, 1, 2, tzinfo=UTC)
_VALIDITY = timedelta(days=200 * 365)


class RunAuthority:
    """Creates a CA, and writes the server's key and certificate to a private directory."""

    def __init__(self, server_keys: Path) -> None:
        key = certificates.new_key()
        certificate = certificates.issue_authority(key, _VALID_FROM, _VALIDITY)
        self._authority = certificates.Authority(key, certificate)
        self.certificate = certificates.to_pem(certificate)
        self.server_keys = server_keys

        server_key = certificates.new_key()
        revocations = certificates.issue_revocation_list(
            self._authority, RevocationList(), _VALID_FROM
        )
        files = {
            "ca.pem": self.certificate,
            "cert.pem": self._issue(server_key.public_key(), SERVER_IDENTITY),
            "key.pem": certificates.to_pem(server_key),
            "crl.pem": certificates.to_pem(revocations),
        }
        server_keys.mkdir(mode=0o700)
        for name, contents in files.items():
            write_key_file(server_keys / name, contents, mode=0o600)

    def certify(self, public_key: bytes, ids: Sequence[int]) -> bytes:
        """Issue a device certificate in PEM; raises ValueError unless the key is a P-256 point."""
        key = ec.EllipticCurvePublicKey.from_encoded_point(ec.SECP256R1(), public_key)
        return self._issue(key, PeerIdentity.of_devices(ids))

    def _issue(self, key: certificates.PublicKey, identity: PeerIdentity) -> bytes:
        issued = certificates.issue_certificate(
            self._authority, key, identity, _VALID_FROM, _VALIDITY
        )
        return certificates.to_pem(issued)
