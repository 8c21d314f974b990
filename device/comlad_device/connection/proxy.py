"""Choose an HTTP proxy from the environment, and open a tunnel through it.

gRPC could choose a proxy itself, but it would also use the proxy for loopback addresses, and it
does not report which proxy it chose.
"""

import os
import re
import socket
from base64 import b64encode
from dataclasses import dataclass, field
from ipaddress import ip_address, ip_network
from urllib.parse import unquote, urlsplit

from comlad.config.arguments import is_loopback, split_address
from comlad.errors import ConfigError

# The first variable that is set wins. The order is gRPC's, followed by curl's uppercase names.
_PROXY_VARIABLES = "grpc_proxy", "https_proxy", "http_proxy", "HTTPS_PROXY"
_NO_PROXY_VARIABLES = "no_grpc_proxy", "no_proxy", "NO_PROXY"
_MAX_RESPONSE_BYTES = 2**14


@dataclass(frozen=True, slots=True)
class Proxy:
    """An HTTP proxy that an environment variable configures."""

    variable: str  # the environment variable that names it
    address: str  # HOST:PORT
    credentials: str = field(default="", repr=False)  # USER:PASSWORD, percent-encoded

    def __str__(self) -> str:
        return f"the proxy {self.address} in {self.variable}"

    @property
    def url(self) -> str:
        """The URL, including the password."""
        if self.credentials:
            return f"http://{self.credentials}@{self.address}"
        return f"http://{self.address}"

    def open_tunnel(self, connection: socket.socket, server: str) -> None:
        """Request a tunnel to HOST:PORT (RFC 9110, section 9.3.6); raise OSError if refused."""
        lines = [f"CONNECT {server} HTTP/1.0", f"Host: {server}"]
        if self.credentials:
            encoded = b64encode(unquote(self.credentials).encode()).decode()
            lines.append(f"Proxy-Authorization: Basic {encoded}")
        request = "\r\n".join(lines) + "\r\n\r\n"
        connection.sendall(request.encode())

        # Read byte by byte: http.client would also consume the server's first bytes.
        response = b""
        while not response.endswith(b"\r\n\r\n") and len(response) < _MAX_RESPONSE_BYTES:
            byte = connection.recv(1)
            if not byte:
                break
            response += byte

        match = re.match(rb"HTTP/1\.\d (\d{3}[ -~]{0,80})", response)
        if match is None:
            raise ConnectionError("the response is not from an HTTP proxy")
        status = match[1].decode()
        if status.startswith(("401", "407")):
            form = f"http://USER:PASSWORD@{self.address}"
            raise ConnectionError(f"the proxy responded with {status}; set {self.variable}={form}")
        if not status.startswith("2"):
            raise ConnectionError(f"the proxy responded with {status}")


def proxy_for(server: str) -> Proxy | None:
    """The proxy for HOST:PORT; None for loopback, hosts in no_proxy, and non-http proxies."""
    variable, url = _first_set(_PROXY_VARIABLES)
    _, exceptions = _first_set(_NO_PROXY_VARIABLES)
    host = split_address(server)[0].lower()
    is_excepted = any(_matches(host, entry.strip()) for entry in exceptions.lower().split(","))
    if not url or is_loopback(server) or is_excepted:
        return None

    if "://" not in url:
        url = f"http://{url}"
    try:
        parts = urlsplit(url)
        credentials, _, address = parts.netloc.rpartition("@")
        if not parts.port:
            address += ":80"
    except ValueError:  # the exception's text may contain the password
        message = f"{variable} must have the form http://[USER:PASSWORD@]HOST:PORT"
        raise ConfigError(message, key=variable) from None
    return Proxy(variable, address, credentials) if parts.scheme == "http" else None


def _first_set(variables: tuple[str, ...]) -> tuple[str, str]:
    """The name and value of the first environment variable that is set, or two empty strings."""
    for name in variables:
        if name in os.environ:
            return name, os.environ[name]
    return "", ""


def _matches(host: str, entry: str) -> bool:
    """Match a host against a no_proxy entry: a network, a name suffix (as in gRPC), or *."""
    try:
        return ip_address(host) in ip_network(entry, strict=False)
    except ValueError:
        return bool(entry) and host.endswith(entry.removeprefix("*"))
