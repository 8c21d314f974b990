"""Parse and validate the device IDs and addresses in command-line options."""

import re
from collections.abc import Collection, Iterable
from ipaddress import ip_address
from itertools import chain, pairwise

from comlad.config.checks import invalid_value_error, require
from comlad.errors import inflected

_MAX_IDS = 10**6
_ID_LIMIT = 2**31  # exclusive
_MAX_PORT = 65535


def parse_ids(option: str, text: str) -> tuple[int, ...]:
    """Parse a list of device IDs such as "3" or "0,4-6", and keep their order.

    Args:
        option: The option or key that has this value, which errors name.
        text: Comma-separated IDs and ranges. A range includes both of its ends.

    Raises:
        ConfigError: The text is malformed, repeats an ID, or lists more than a million IDs.
    """
    ranges = parse_ranges(option, text)
    count = sum(len(span) for span in ranges)
    require(count <= _MAX_IDS, option, text, "must list at most a million IDs")

    return tuple(chain.from_iterable(ranges))


def parse_ranges(option: str, text: str) -> tuple[range, ...]:
    """Parse device IDs like `parse_ids`, but return one range for each comma-separated part.

    The number of IDs is not limited.

    Raises:
        ConfigError: The text is malformed or repeats an ID. The error names `option`.
    """
    requirement = "must be a list of IDs and ascending ranges, such as 3 or 0,4-6"
    ranges = []
    for part in text.split(","):
        match = re.fullmatch(r"([0-9]{1,10})(?:-([0-9]{1,10}))?", part.strip())
        if not match:
            raise invalid_value_error(option, text, requirement)
        first = int(match[1])
        last = int(match[2]) if match[2] else first
        require(first <= last < _ID_LIMIT, option, text, requirement)
        ranges.append(range(first, last + 1))

    ascending = sorted(ranges, key=lambda ids: ids.start)
    is_distinct = all(lower.stop <= upper.start for lower, upper in pairwise(ascending))
    require(is_distinct, option, text, "must list each ID only once")
    return tuple(ranges)


def format_ids(ids: Iterable[int]) -> str:
    """Return distinct IDs as sorted text that `parse_ids` accepts, such as "0,4-6"."""
    return format_ranges(id_ranges(ids))


def describe_devices(ids: Collection[int]) -> str:
    """Name devices in a message: "device 3" or "devices 0-2,5"."""
    return f"{inflected('device', len(ids))} {format_ids(ids)}"


def format_ranges(ranges: Iterable[range]) -> str:
    """Return ranges of IDs as text that `parse_ranges` accepts."""
    return ",".join(f"{ids[0]}-{ids[-1]}" if len(ids) > 1 else str(ids[0]) for ids in ranges)


def id_ranges(ids: Iterable[int]) -> tuple[range, ...]:
    """Group distinct IDs into ascending ranges of consecutive IDs."""
    ranges: list[range] = []
    for device in sorted(ids):
        if ranges and device == ranges[-1].stop:
            ranges[-1] = range(ranges[-1].start, device + 1)
        else:
            ranges.append(range(device, device + 1))
    return tuple(ranges)


def check_address(option: str, address: str) -> None:
    """Raise ConfigError unless the address is HOST:PORT, such as 10.0.0.1:5757 or [::1]:5757."""
    host, _, port = address.rpartition(":")
    is_port = port.isascii() and port.isdigit() and int(port) <= _MAX_PORT
    # Without brackets the port of an IPv6 address is ambiguous; gRPC assumes that there is none.
    is_host = host != "" and "/" not in host and (":" not in host or _is_bracketed(host))
    requirement = f"must be HOST:PORT with a port from 0 to {_MAX_PORT}"
    require(is_host and is_port, option, address, requirement, "write 10.0.0.1:5757 or [::1]:5757")


def split_address(address: str) -> tuple[str, int]:
    """Split a valid HOST:PORT into the host, without brackets, and the port."""
    host, _, port = address.rpartition(":")
    return host.removeprefix("[").removesuffix("]"), int(port)


def is_loopback(address: str) -> bool:
    """Return True if the host of HOST:PORT is "localhost" or a loopback IP address.

    Host names are not resolved, so the result is False for every other name.
    """
    host, _, _ = address.rpartition(":")
    if host == "localhost":
        return True
    if _is_bracketed(host):
        host = host[1:-1]
    elif ":" in host:
        return False

    try:
        return ip_address(host).is_loopback
    except ValueError:
        return False


def _is_bracketed(host: str) -> bool:
    return host.startswith("[") and host.endswith("]")
