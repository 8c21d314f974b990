"""The certificate authority (CA) of one run. Its key exists only in this process's memory."""

import asyncio
import socket
import ssl
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric import ec

from comlad.system.files import write_key_file
from comlad.system.tls import SERVER_IDENTITY, PeerIdentity
from comlad_deploy.keys import _x509
from comlad_server.security.key_files import RevocationList

# The certificates are useless after the run. Dates would only exclude hosts with a wrong clock.
_VALID_FROM = datetime(1970, 1, 2, tzinfo=UTC)
_VALIDITY = timedelta(days=200 * 365)


class RunAuthority:
    """Creates a CA, and writes the server's key and certificate to a private directory."""

    def __init__(self, server_keys: Path) -> None:
        key = _x509.new_key()
        certificate = _x509.issue_authority(key, _VALID_FROM, _VALIDITY)
        self._authority = _x509.Authority(key, certificate)
        self.certificate = _x509.to_pem(certificate)
        self.server_keys = server_keys

        server_key = _x509.new_key()
        revocations = _x509.issue_revocation_list(self._authority, RevocationList(), _VALID_FROM)
        files = {
            "ca.pem": self.certificate,
            "cert.pem": self._issue(server_key.public_key(), SERVER_IDENTITY),
            "key.pem": _x509.to_pem(server_key),
            "crl.pem": _x509.to_pem(revocations),
        }
        server_keys.mkdir(mode=0o700)
        for name, contents in files.items():
            write_key_file(server_keys / name, contents, mode=0o600)

    def certify(self, public_key: bytes, ids: Sequence[int]) -> bytes:
        """Issue a device certificate in PEM; raises ValueError unless the key is a P-256 point."""
        key = ec.EllipticCurvePublicKey.from_encoded_point(ec.SECP256R1(), public_key)
        return self._issue(key, PeerIdentity.of_devices(ids))

    def _issue(self, key: _x509.PublicKey, identity: PeerIdentity) -> bytes:
        issued = _x509.issue_certificate(self._authority, key, identity, _VALID_FROM, _VALIDITY)
        return _x509.to_pem(issued)


@asynccontextmanager
async def standing_in_for_server(server_keys: Path) -> AsyncIterator[str]:
    """Answer TLS handshakes on a free port, and yield the HOST:PORT for the server's --listen.

    Hosts can thus test their route before the server has written any result.
    """
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(server_keys / "cert.pem", server_keys / "key.pem")

    if socket.has_dualstack_ipv6():
        host = "[::]"
        listener = socket.create_server(("::", 0), family=socket.AF_INET6, dualstack_ipv6=True)
    else:
        host = "0.0.0.0"
        listener = socket.create_server((host, 0))

    server = await asyncio.start_server(
        lambda _, writer: writer.transport.abort(), sock=listener, ssl=context
    )
    try:
        yield f"{host}:{listener.getsockname()[1]}"
    finally:
        server.close()
