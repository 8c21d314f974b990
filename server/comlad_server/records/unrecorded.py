"""Read the bytes that are in no round record: those in traffic.json and in hosts.json.

The server writes the first file, and the launcher of `--hosts` the second.
"""

import json
from collections.abc import Iterable
from pathlib import Path

from comlad_server.ledger.accounts import Account, Accounts, Layer, Purpose, add_accounts
from comlad_server.ledger.byte_count import ByteCount
from comlad_server.records.json_values import from_json_values
from comlad_server.records.summary import SshHost

TRAFFIC_FILE = "traffic.json"
HOSTS_FILE = "hosts.json"


def read_unrecorded(directory: Path) -> Accounts:
    """The bytes of both files, by purpose."""
    return with_host_traffic(read_traffic_file(directory) or {}, read_hosts(directory))


def read_traffic_file(directory: Path) -> Accounts | None:
    """The server's unrecorded bytes; None if the file is missing, or is not comlad's."""
    try:
        contents = json.loads((directory / TRAFFIC_FILE).read_bytes())
        return from_json_values(contents["unrecorded"], dict[Purpose, Account])
    except OSError, ValueError, LookupError, TypeError:
        return None


def read_hosts(directory: Path) -> list[SshHost]:
    """The hosts that `record_host` has recorded, in the order of their devices."""
    try:
        contents = json.loads((directory / HOSTS_FILE).read_bytes())
        return from_json_values(contents["hosts"], list[SshHost])
    except OSError, ValueError, LookupError, TypeError:  # it is missing, or not comlad's file
        return []


def with_host_traffic(accounts: Accounts, hosts: Iterable[SshHost]) -> Accounts:
    """Add the uploads to SSH hosts, as TCP bytes that the devices of each host share."""
    for host in hosts:
        count = ByteCount(max(host.devices, default=0) + 1)
        for purpose, size in host.uploaded.items():
            count.add_measured(Layer.TCP, tuple(host.devices), up=0, down=size, purpose=purpose)
        accounts = add_accounts(accounts, count.accounts())
    return accounts
