"""Access control for the dashboard.

On a loopback address, or with --dashboard-public, anyone may read the dashboard. The Host header
must then be localhost or an IP address, which prevents DNS rebinding.

Otherwise, a request needs either the token from the printed URL, which the browser then keeps in a
cookie, or the certificate of a watcher (a client that monitors the run).
"""

import ssl
from collections.abc import Mapping
from dataclasses import dataclass
from hmac import compare_digest
from pathlib import Path
from typing import Any

from comlad.config import parse_identity, read_keys
from comlad.errors import ConfigError
from comlad_server.certificates import FileTimes, file_times, read_revocation_list
from comlad_server.dashboard._process import is_localhost_or_ip


@dataclass(frozen=True, slots=True)
class Access:
    """The required token (empty if anyone may read), and the name of its cookie."""

    token: str
    cookie: str

    def refusal(self, headers: Mapping[str, str], is_watcher: bool) -> str:
        """Return the reason to refuse a request, or an empty string to allow it."""
        if not self.token:
            host = headers.get("Host", "")
            if is_localhost_or_ip(host):
                return ""
            return f"use localhost or an IP address, not {host!r}"

        expected = f"{self.cookie}={self.token}"
        cookies = headers.get("Cookie", "").split(";")
        if is_watcher or any(_equal(cookie.strip(), expected) for cookie in cookies):
            return ""
        return "access denied; open the URL with the token that the server printed at startup"

    def new_cookie(self, token: str, is_encrypted: bool) -> str:
        """Return the Set-Cookie header if `token` is correct, and otherwise an empty string."""
        if not self.token or not _equal(token, self.token):
            return ""
        # Lax rather than Strict, so that links from other sites work.
        cookie = f"{self.cookie}={token}; Path=/; HttpOnly; SameSite=Lax"
        if is_encrypted:
            cookie += "; Secure"
        return cookie


class TlsKeys:
    """The server's certificate and revocation list, reloaded when the files change."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._loaded_file_times: FileTimes = ()
        self._context: ssl.SSLContext
        self._revoked: set[int] = set()
        self._update()

    def context(self) -> ssl.SSLContext:
        self._update()
        return self._context

    def is_watcher(self, certificate: Mapping[str, Any] | None) -> bool:
        """Return True for a verified certificate that is neither revoked nor a device's."""
        if not certificate or int(certificate["serialNumber"], 16) in self._revoked:
            return False
        names = [value for kind, value in certificate.get("subjectAltName", ()) if kind == "URI"]
        try:
            (identity,) = [parse_identity(name) for name in names]  # exactly one name is valid
        except (ConfigError, ValueError):
            return False
        return identity.role != "devices"

    def _update(self) -> None:
        """Reload the files if they have changed. Only the first load raises for invalid files."""
        names = ("ca.pem", "cert.pem", "key.pem", "crl.pem")
        times = file_times(self._directory, *names)
        if times == self._loaded_file_times:
            return

        has_revocation_list = times[names.index("crl.pem")] is not None
        try:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.verify_mode = ssl.CERT_OPTIONAL
            context.load_cert_chain(self._directory / "cert.pem", self._directory / "key.pem")
            context.load_verify_locations(self._directory / "ca.pem")
            if has_revocation_list:  # an older or deleted list must not lift a revocation
                ca = read_keys(self._directory).ca
                revocations = read_revocation_list(self._directory / "crl.pem", ca)
                self._revoked.update(revocations.dates_by_serial)
        except (OSError, ConfigError):  # the files may be only partly replaced
            if not self._loaded_file_times:
                raise
            return
        self._context = context
        self._loaded_file_times = times


def _equal(one: str, other: str) -> bool:
    """Compare in constant time, so that the duration does not reveal the token."""
    return compare_digest(one.encode(), other.encode())
