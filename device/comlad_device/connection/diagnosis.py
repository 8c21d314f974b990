"""Diagnose why gRPC cannot connect to a server.

gRPC reports every failure as the same state. This module repeats its steps one by one: name
resolution, a TCP connection to each address, the proxy tunnel, and the TLS handshake.
"""

import os
import socket
import ssl
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from datetime import UTC, datetime
from enum import IntEnum, auto
from functools import partial
from ipaddress import ip_address
from pathlib import Path
from typing import NamedTuple

from comlad.config.arguments import split_address
from comlad.errors import ConfigError
from comlad.system.addresses import is_accidental_loopback, wildcard_for
from comlad.system.tcp import normalize_address
from comlad.system.tls import SERVER_NAME, TlsCredentials, read_keys
from comlad_device.connection.proxy import Proxy

_TIMEOUT_S = 3.0
_NUMERIC = socket.NI_NUMERICHOST | socket.NI_NUMERICSERV
_REFUSED = "connection refused"

# OpenSSL's X509_V_ERR_* codes, grouped by the advice that they need.
_WRONG_DATES = (9, 10)
_WRONG_PURPOSE_OR_NAME = (26, 62)
_UNKNOWN_ISSUER = (7, 18, 19, 20, 21)

_Connect = Callable[[], AbstractContextManager[socket.socket]]


class Cause(IntEnum):
    """The kind of failure, ordered by how much it reveals about the server."""

    NAME = auto()  # DNS does not know the name, which a container gets only when it starts
    ROUTE = auto()  # a proxy or a load balancer does not lead to the server
    ABSENT = auto()  # nothing accepts connections at its address
    DATES = auto()  # a certificate is outside its validity period, perhaps due to a wrong clock
    KEYS = auto()  # one side rejects the other's certificate, or only one side uses TLS


class ConnectionFailure(NamedTuple):
    """Why a connection failed; `reason` is written for the user."""

    cause: Cause
    reason: str


def explain_failure(
    server: str, keys: TlsCredentials | None, proxy: Proxy | None = None
) -> ConnectionFailure | None:
    """Explain why connecting to HOST:PORT fails, or return None if it works.

    The call blocks, possibly for several seconds.
    """
    failure = _try_addresses(server, keys, proxy)
    if failure is None or proxy is None:
        return failure

    host, _ = split_address(server)
    bypass = f"no_proxy={host} bypasses it"
    return ConnectionFailure(failure.cause, f"through {proxy} ({bypass}): {failure.reason}")


def is_error_page(details: str) -> bool:
    """Return True if the status details show a plain HTTP error instead of a gRPC response."""
    # gRPC reports such a response under varying status codes, so only its text identifies it.
    return "http2 header with status" in details or "Data frame with END_STREAM" in details


def certified_device(keys: Path) -> int | None:
    """The ID in a key directory or an invitation; None unless it names exactly one device."""
    # These modules are slow to import, and unnecessary without TLS.
    from cryptography import x509

    from comlad.system.certificates import identity_of
    from comlad.system.invitations import read_invitation

    # A faulty certificate is reported when the process connects.
    with suppress(ConfigError, ValueError, x509.ExtensionNotFound):
        credentials = read_invitation(keys) if os.path.isfile(keys) else read_keys(keys)
        certificate = x509.load_pem_x509_certificate(credentials.certificate)
        identity = identity_of(certificate)
        if identity.count == 1:
            return identity.ranges[0].start
    return None


def _try_addresses(
    server: str, keys: TlsCredentials | None, proxy: Proxy | None
) -> ConnectionFailure | None:
    """Try each IP address of the server, or of its proxy; None as soon as one works."""
    context = _tls_context(keys)
    host, port = split_address(server if proxy is None else proxy.address)
    try:
        resolved = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError) as error:  # UnicodeError: for example, two dots in a row
        reason = f"unknown host {host}"
        if isinstance(error, OSError) and error.errno == socket.EAI_AGAIN:
            reason += " (DNS is unreachable)"
        return ConnectionFailure(Cause.NAME, reason)
    addresses = [socket.getnameinfo(endpoint, _NUMERIC)[0] for *_, endpoint in resolved]

    @contextmanager
    def connect(address: str) -> Iterator[socket.socket]:
        with socket.create_connection((address, port), _TIMEOUT_S) as connection:
            if proxy is not None:
                proxy.open_tunnel(connection, server)
            yield connection

    failures = []
    for address in dict.fromkeys(addresses):
        failure = _try_handshake(partial(connect, address), context, keys)
        # A certificate problem shows that the server was reached, so other addresses cannot help.
        if failure is None or failure.cause >= Cause.DATES:
            return failure
        place = "" if address == host else f" at {address}"
        failures.append(ConnectionFailure(failure.cause, failure.reason + place))

    cause = max(failure.cause for failure in failures)
    reason = ", ".join(failure.reason for failure in failures)
    if proxy is None and _REFUSED in reason:
        reason += _loopback_hint(server, addresses)
    return ConnectionFailure(cause, reason)


def _loopback_hint(server: str, addresses: Sequence[str]) -> str:
    """Advice for a refused connection, in case either side uses loopback by accident."""
    host, port = split_address(server)
    if is_accidental_loopback(host, addresses):
        return " (a loopback address; if the server is on a different host, use its IP address)"
    if any(ip_address(normalize_address(address)).is_loopback for address in addresses):
        return ""
    return f" (if the server is running, check that it listens on {wildcard_for(addresses)}:{port})"


def _try_handshake(
    connect: _Connect, context: ssl.SSLContext, keys: TlsCredentials | None
) -> ConnectionFailure | None:
    """Try a TLS handshake, and return why it fails or None if nothing is wrong."""
    try:
        # Try twice, because the server may have been shutting down during the first attempt.
        is_rejected = all(_first_byte(connect, context) == b"" for _ in range(2))
    except ssl.SSLCertVerificationError as error:
        return _explain_server_certificate(error, connect)
    except (ssl.SSLEOFError, ssl.SSLZeroReturnError) as error:
        return _explain_connection(error)
    except ssl.SSLError as error:
        is_rejected = "ALERT" in str(error.reason)  # non-gRPC servers refuse with a TLS alert
        if not is_rejected and keys is not None:
            reason = f"the server does not use TLS ({error.reason}); start it with --keys"
            return ConnectionFailure(Cause.KEYS, reason)
    except OSError as error:
        return _explain_connection(error)
    return _explain_own_certificate(keys) if is_rejected else None


def _explain_connection(error: OSError) -> ConnectionFailure:
    match error:
        case (
            ssl.SSLEOFError()
            | ssl.SSLZeroReturnError()
            | ConnectionResetError()
            | BrokenPipeError()
        ):
            return ConnectionFailure(Cause.ROUTE, "connection closed immediately")
        case TimeoutError():
            return ConnectionFailure(Cause.ABSENT, "no answer")
        case ConnectionRefusedError(strerror=str()):
            return ConnectionFailure(Cause.ABSENT, _REFUSED)
        case OSError(strerror=str(text)):  # from the system, such as "No route to host"
            return ConnectionFailure(Cause.ABSENT, text.lower())
    return ConnectionFailure(Cause.ROUTE, str(error))  # from a proxy


def _tls_context(keys: TlsCredentials | None) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.set_alpn_protocols(["h2"])
    if keys is None:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        return context
    try:
        context.load_verify_locations(cadata=keys.ca.decode("ascii"))
        context.load_cert_chain(keys.directory / "cert.pem", keys.directory / "key.pem")
    except (OSError, ValueError) as error:
        problem = f"cert.pem, key.pem and ca.pem in {keys.directory} are invalid or do not match"
        fix = "copy all three from the same directory created by comlad keys"
        raise ConfigError(f"{problem} ({error}); {fix}", key="--keys", code="mismatch") from error
    return context


def _first_byte(connect: _Connect, context: ssl.SSLContext) -> bytes:
    """Complete a handshake and read one byte; b"" means that the server closed the connection."""
    # A read is needed, because in TLS 1.3 the handshake completes before the server checks the
    # client's certificate.
    with connect() as plain, context.wrap_socket(plain, server_hostname=SERVER_NAME) as secure:
        return secure.recv(1)


def _explain_server_certificate(
    error: ssl.SSLCertVerificationError, connect: _Connect
) -> ConnectionFailure:
    if error.verify_code in _WRONG_DATES:
        period = _server_period(connect)
        return ConnectionFailure(Cause.DATES, f"the server's certificate is {period}, but {_now()}")

    if error.verify_code in _WRONG_PURPOSE_OR_NAME:
        problem = "is not a comlad server certificate; start it with the keys in server/"
    elif error.verify_code in _UNKNOWN_ISSUER:
        problem = "was issued by a different CA; create all keys in one comlad keys directory"
    else:
        problem = f"was rejected ({error.verify_message})"
    return ConnectionFailure(Cause.KEYS, f"the server's certificate {problem}")


def _server_period(connect: _Connect) -> str:
    """Fetch the server's certificate without verifying it, and describe its validity period."""
    with suppress(OSError, ValueError), connect() as plain:
        with _tls_context(None).wrap_socket(plain) as secure:
            pem = ssl.DER_cert_to_PEM_cert(secure.getpeercert(binary_form=True) or b"")
        start, end = _validity(pem.encode())
        return _describe_period(start, end)
    return "valid for a different period"


def _explain_own_certificate(keys: TlsCredentials | None) -> ConnectionFailure:
    """List the possible reasons why the server rejected our certificate; TLS does not say which."""
    if keys is None:
        return ConnectionFailure(
            Cause.KEYS, "the server requires a TLS certificate; pass --keys DIR"
        )

    start, end = _validity(keys.certificate)
    file = keys.directory / "cert.pem"
    dates = f"{_describe_period(start, end)}; {_now()}"
    fix = "check the server's clock, and that this is a device or watcher certificate"
    reason = f"the server rejected {file} ({dates}); {fix} from the server's CA"
    cause = Cause.DATES if datetime.now(UTC) < start else Cause.KEYS
    return ConnectionFailure(cause, reason)


def _describe_period(start: datetime, end: datetime) -> str:
    return f"valid from {start:%Y-%m-%d %H:%M} to {end:%Y-%m-%d %H:%M} UTC"


def _validity(pem: bytes) -> tuple[datetime, datetime]:
    """The start and end of a certificate's validity; raises ValueError if it is malformed."""
    from cryptography import x509  # slow to import, and unnecessary without TLS

    certificate = x509.load_pem_x509_certificate(pem)
    return certificate.not_valid_before_utc, certificate.not_valid_after_utc


def _now() -> str:
    return f"this host's clock shows {datetime.now(UTC):%Y-%m-%d %H:%M} UTC"
