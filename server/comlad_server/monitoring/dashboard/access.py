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

from comlad.errors import ConfigError
from comlad.system.tls import parse_identity, read_keys
from comlad_server.monitoring.dashboard.process import is_localhost_or_ip
from comlad_server.network.security.key_files import FileTimes, file_times, read_revocation_list


@dataclass(frozen=True, slots=True)
class Access:
    """The required token (empty if anyone may read), and the name of its cookie."""

    token: str
    cookie_name: str

    def refusal(self, headers: Mapping[str, str], is_watcher: bool) -> str | None:
        """Return the reason to refuse a request, or None to allow it."""
        if not self.token:
            host = headers.get("Host", "")
            if is_localhost_or_ip(host):
                return None
            return f"use localhost or an IP address, not {host!r}"

        expected = f"{self.cookie_name}={self.token}"
        cookies = headers.get("Cookie", "").split(";")
        if is_watcher or any(_secrets_match(cookie.strip(), expected) for cookie in cookies):
            return None
        return "access denied; open the URL with the token that the server printed at startup"

    def new_cookie(self, token: str, is_encrypted: bool) -> str | None:
        """Return the Set-Cookie header if `token` is correct, and otherwise None."""
        if not self.token or not _secrets_match(token, self.token):
            return None
        # Lax rather than Strict, so that links from other sites work.
        cookie = f"{self.cookie_name}={token}; Path=/; HttpOnly; SameSite=Lax"
        if is_encrypted:
            cookie += "; Secure"
        return cookie


class TlsKeys:
    """The server's certificate and revocation list, reloaded when the files change.

    Args:
        directory: Contains ca.pem, cert.pem and key.pem, and optionally crl.pem.

    Raises:
        OSError: A required file is missing or invalid.
        ConfigError: The revocation list cannot be read or verified.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._loaded_file_times: FileTimes | None = None
        self._context: ssl.SSLContext
        self._revoked_serials: set[int] = set()
        self._reload_if_changed()

    def context(self) -> ssl.SSLContext:
        self._reload_if_changed()
        return self._context

    def is_watcher(self, certificate: Mapping[str, Any] | None) -> bool:
        """Return True if a client's certificate is neither revoked nor issued to a device.

        Args:
            certificate: The dict from `SSLSocket.getpeercert`, or None if the client sent no
                certificate. The TLS handshake has already verified the signature.
        """
        if not certificate or int(certificate["serialNumber"], 16) in self._revoked_serials:
            return False
        names = [value for kind, value in certificate.get("subjectAltName", ()) if kind == "URI"]
        if len(names) != 1:
            return False
        try:
            identity = parse_identity(names[0])
        except ConfigError, ValueError:
            return False
        return identity.role != "devices"

    def _reload_if_changed(self) -> None:
        """Reload the files if they have changed. Only the first load raises for invalid files."""
        times = file_times(self._directory, "ca.pem", "cert.pem", "key.pem", "crl.pem")
        if times == self._loaded_file_times:
            return

        has_revocation_list = times[-1] is not None
        is_first_load = self._loaded_file_times is None
        try:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.verify_mode = ssl.CERT_OPTIONAL
            context.load_cert_chain(self._directory / "cert.pem", self._directory / "key.pem")
            context.load_verify_locations(self._directory / "ca.pem")
            if has_revocation_list:
                ca = read_keys(self._directory).ca
                revocations = read_revocation_list(self._directory / "crl.pem", ca)
                # Only add, so that an older or deleted list cannot lift a revocation.
                self._revoked_serials.update(revocations.dates_by_serial.keys())
        except OSError, ConfigError:  # the files may be only partly replaced
            if is_first_load:
                raise
            return
        self._context = context
        self._loaded_file_times = times


def _secrets_match(one: str, other: str) -> bool:
    """Compare in constant time, so that the duration does not reveal the token."""
    return compare_digest(one.encode(), other.encode())
