"""Find out whether other hosts can reach an address of this host.

Debian and Ubuntu map the host's own name to 127.0.1.1 in /etc/hosts, and other systems map it to
127.0.0.1 or ::1. A program that listens on that name then accepts only local connections.
"""

import socket
from collections.abc import Collection
from contextlib import suppress
from ipaddress import ip_address

from comlad.config.arguments import is_loopback, split_address
from comlad.errors import ConfigError
from comlad.system.tcp import normalize_address

# `hostname -i` prints this address on Debian, so it is not taken as a request for loopback.
_DEBIAN_HOST_ADDRESS = "127.0.1.1"
# The names that distributions give to loopback, with or without a domain.
_LOOPBACK_NAMES = {"localhost", "localhost4", "localhost6", "ip6-localhost", "ip6-loopback"}
# Addresses that are reserved for documentation, and therefore take the default route.
_DISTANT_HOSTS = {socket.AF_INET: "198.51.100.1", socket.AF_INET6: "2001:db8::1"}


def loopback_problem(option: str, address: str) -> str | None:
    """Explain why other hosts cannot reach a program that listens on HOST:PORT, and give the fix.

    Args:
        option: The command-line option that sets the address, such as "--listen".
        address: Its value. A host name is resolved, so the call may block.

    Returns:
        None if the address is not a loopback address, or if it clearly asks for one.
    """
    host, port = split_address(address)
    resolved = _resolve(host)
    if not is_accidental_loopback(host, resolved):
        return None

    cause = f"{host} resolves to the loopback address {resolved[0]} (see /etc/hosts)"
    fix = f"pass {option} {wildcard_for(resolved)}:{port}"
    return f"other hosts cannot connect to {address}, because {cause}; {fix}"


def check_listen_security(listen: str, *, has_keys: bool, insecure: bool) -> None:
    """Raise ConfigError if other hosts could connect without TLS, unless the user allows that."""
    if has_keys and insecure:
        message = "--insecure cannot be combined with --keys"
        raise ConfigError(message, key="--insecure", code="conflict")
    if has_keys or insecure or is_loopback(listen):
        return

    message = (
        f"--listen {listen} may admit other hosts; pass --keys DIR to enable TLS, or --insecure if "
        "every host on the network is trusted"
    )
    raise ConfigError(message, key="--keys", code="missing")


def is_accidental_loopback(host: str, resolved: Collection[str]) -> bool:
    """Return True if a host has only loopback addresses, although its name does not say so.

    Args:
        host: A host name or an IP address, without brackets.
        resolved: Its IP addresses.
    """
    if host == _DEBIAN_HOST_ADDRESS:
        return True
    labels = host.lower().removesuffix(".").split(".")
    if labels[0] in _LOOPBACK_NAMES or labels[-1] == "localhost":
        return False
    with suppress(ValueError):
        ip_address(host)
        return False
    return _is_only_loopback(resolved)


def wildcard_for(resolved: Collection[str]) -> str:
    """The host that stands for all local addresses of the same IP version as these addresses."""
    return "[::]" if all(":" in address for address in resolved) else "0.0.0.0"


def _resolve(host: str, family: int = socket.AF_UNSPEC) -> list[str]:
    """The IP addresses of a host, in the resolver's order; empty if the host is unknown."""
    try:
        entries = socket.getaddrinfo(host, None, family, socket.SOCK_STREAM)
    except OSError, UnicodeError:  # UnicodeError: for example, two dots in a row
        return []
    return [normalize_address(str(endpoint[0])) for *_, endpoint in entries]


def advertised_host(family: socket.AddressFamily) -> str:
    """The host part of a URL at which other hosts reach a socket that listens on all addresses.

    This is the host's name, unless that name has no outside address in the socket's `family`.
    It is then the address on the default route, if there is such a route.
    """
    name = socket.gethostname()
    resolved = _resolve(name, family)
    if resolved and not _is_only_loopback(resolved):
        return name

    with suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
        probe.connect((_DISTANT_HOSTS[family], 9))  # selects a route, but sends nothing
        return url_host(probe)
    return name


def url_host(bound: socket.socket) -> str:
    """The local IP address of a socket, in brackets if it is an IPv6 address."""
    host = bound.getsockname()[0]
    return f"[{host}]" if ":" in host else str(host)


def _is_only_loopback(resolved: Collection[str]) -> bool:
    """Link-local addresses do not count, because no router forwards them."""
    addresses = [ip_address(normalize_address(each)) for each in resolved]
    has_loopback = any(address.is_loopback for address in addresses)
    return has_loopback and all(each.is_loopback or each.is_link_local for each in addresses)
