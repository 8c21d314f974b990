"""Parse and validate the device IDs and addresses in command-line options."""

import re
from collections.abc import Iterable
from ipaddress import ip_address
from itertools import pairwise

from comlad.config._checks import invalid, require

_MAX_IDS = 10**6


def parse_ids(option: str, text: str) -> tuple[int, ...]:
    """Parse up to a million distinct IDs such as "3" or "0,4-6", keeping their order."""
    ranges = parse_ranges(option, text)
    require(sum(map(len, ranges)) <= _MAX_IDS, option, text, "must list at most a million IDs")
    return tuple(id for ids in ranges for id in ids)


def parse_ranges(option: str, text: str) -> tuple[range, ...]:
    """Parse IDs like `parse_ids`, but return ranges and do not limit their size."""
    ranges = []
    for part in text.split(","):
        found = re.fullmatch(r"([0-9]{1,10})(?:-([0-9]{1,10}))?", part.strip())
        if not found or max(map(int, found.groups("0"))) >= 2**31:
            raise invalid(option, text, "must be a list of IDs such as 3 or 0,4-6")
        ranges.append(range(int(found[1]), int(found[2] or found[1]) + 1))
        require(bool(ranges[-1]), option, text, "must start each range with the smaller ID")
    ascending = sorted(ranges, key=lambda ids: ids.start)
    is_distinct = all(a.stop <= b.start for a, b in pairwise(ascending))
    require(is_distinct, option, text, "must list each ID only once")
    return tuple(ranges)


def write_ids(ids: Iterable[int]) -> str:
    """Format distinct IDs for `parse_ids`, for example as "0,4-6"."""
    ranges: list[tuple[int, int]] = []
    for id in sorted(ids):
        first = ranges.pop()[0] if ranges and ranges[-1][1] == id - 1 else id
        ranges.append((first, id))
    return ",".join(str(a) if a == b else f"{a}-{b}" for a, b in ranges)


def check_address(option: str, address: str) -> None:
    """Raise ConfigError unless the address is HOST:PORT, such as 10.0.0.1:5757 or [::1]:5757."""
    host, colon, port = address.rpartition(":")
    is_valid = bool(host and colon) and port.isascii() and port.isdigit() and int(port) < 2**16
    require(is_valid, option, address, "must be HOST:PORT with a port from 0 to 65535")
    # Without brackets the port of an IPv6 address is ambiguous; gRPC assumes that there is none.
    if "/" in host or (":" in host and not (host.startswith("[") and host.endswith("]"))):
        hint = "omit any URL scheme, and put an IPv6 address in brackets, as in [::1]:5757"
        raise invalid(option, address, "must be HOST:PORT", hint)


def split_address(address: str) -> tuple[str, int]:
    """Split a valid HOST:PORT into the host, without brackets, and the port."""
    host, _, port = address.rpartition(":")
    return host.removeprefix("[").removesuffix("]"), int(port)


def is_loopback(address: str) -> bool:
    """Return True if HOST:PORT is a loopback address. The only such host name is localhost."""
    host = address.rpartition(":")[0]
    is_bracketed = host.startswith("[") and host.endswith("]")
    if ":" in host and not is_bracketed:
        return False
    try:
        return host == "localhost" or ip_address(host[1:-1] if is_bracketed else host).is_loopback
    except ValueError:
        return False
