"""Access to the page: by address, token or certificate.

On a loopback address, and on one that was declared public, everyone who can connect. Then the Host
header must not be a name that another site could have given to this address. Elsewhere a request
needs the token of the printed URL, which becomes a cookie, or the certificate of a watcher.
"""

import ssl
from dataclasses import dataclass
from email.message import Message
from hmac import compare_digest
from ipaddress import ip_address
from pathlib import Path
from socket import socket
from typing import Any
from urllib.parse import parse_qs

from comlad.config import parse_identity, read_keys
from comlad.errors import ConfigError


@dataclass(frozen=True, slots=True)
class Access:
    """Decides about requests.

    Args:
        token: What a request must have; empty: everyone may read.
        cookie: The name of the cookie with the token.
    """

    token: str
    cookie: str

    def problem(self, headers: Message, is_watcher: bool) -> str:
        """Why a request is refused; empty if it is not.

        Args:
            headers: Of the request.
            is_watcher: Whether it came with a watcher's certificate.
        """
        if not self.token:
            host = headers.get("Host", "")
            return "" if is_address(host) else f"Host is {host!r}: must be localhost or an address"
        cookies = headers.get("Cookie", "").split(";")
        if is_watcher or any(_equal(each.strip(), self._pair) for each in cookies):
            return ""
        return "no access: open the URL with the token that the server printed at its start"

    def new_cookie(self, query: str, is_encrypted: bool) -> str:
        """The cookie for a URL with the token; empty if it has none or a wrong one."""
        found = parse_qs(query).get("token", [""])[0]
        if not self.token or not _equal(found, self.token):
            return ""
        # Lax, not Strict: a link in a chat must work.
        return f"{self._pair}; Path=/; HttpOnly; SameSite=Lax{'; Secure' * is_encrypted}"

    @property
    def _pair(self) -> str:
        return f"{self.cookie}={self.token}"


class TlsKeys:
    """The server's keys, which are read again when they are renewed.

    Args:
        directory: Of the server's ca.pem, cert.pem, key.pem and crl.pem.
    """

    def __init__(self, directory: Path) -> None:
        # Not needed without TLS, and large.
        from comlad_server.certificates import FileTimes, file_times, read_revocation_list

        self._directory = directory
        self._file_times, self._read_list = file_times, read_revocation_list
        self._seen: FileTimes = ()
        self._context: ssl.SSLContext
        self._revoked: set[int] = set()
        self._update()

    def wrap(self, connection: socket) -> ssl.SSLSocket:
        """A connection with TLS, before the handshake."""
        self._update()
        return self._context.wrap_socket(
            connection, server_side=True, do_handshake_on_connect=False
        )

    def is_watcher(self, connection: ssl.SSLSocket) -> bool:
        """Whether the peer has a certificate that is not a device's and not revoked."""
        # If there is one, the handshake has verified it.
        certificate: dict[str, Any] = connection.getpeercert() or {}
        if not certificate or int(certificate["serialNumber"], 16) in self._revoked:
            return False
        names = [value for kind, value in certificate.get("subjectAltName", ()) if kind == "URI"]
        try:
            (identity,) = map(parse_identity, names)
        except (ConfigError, ValueError):
            return False
        return identity.role != "devices"

    def _update(self) -> None:
        names = ("ca.pem", "cert.pem", "key.pem", "crl.pem")
        if (times := self._file_times(self._directory, *names)) == self._seen:
            return
        try:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.verify_mode = ssl.CERT_OPTIONAL
            context.load_cert_chain(self._directory / "cert.pem", self._directory / "key.pem")
            context.load_verify_locations(self._directory / "ca.pem")
            revoked = set[int]()
            if times[-1] is not None:
                ca = read_keys(self._directory).ca
                revoked = {*self._read_list(self._directory / "crl.pem", ca).dates}
        except (OSError, ConfigError):  # ssl.SSLError, too: only some of the files are replaced yet
            if not self._seen:
                raise
            return
        self._context, self._revoked, self._seen = context, revoked, times


def _equal(one: str, other: str) -> bool:
    return compare_digest(one.encode(), other.encode())


def is_address(host: str) -> bool:
    """Whether a Host header is localhost or an IP address, with or without a port."""
    name = host if host.endswith("]") else host.rpartition(":")[0] or host
    if name.lower() == "localhost":
        return True
    try:
        ip_address(name.removeprefix("[").removesuffix("]"))
    except ValueError:
        return False
    return True
