"""The ledger: every byte of a run has a device, a direction, a layer and one purpose.

docs/concepts/byte-accounting.md states the rules, and shows how to check them with tcpdump.
Bytes pass through these modules in order:

    _downloads       decides whether a model download is setup, a round or recovery
    traffic_counter  follows the connections of a server; `_meter` reads the kernel's counters
    _losses          checks the devices' reports of lost uplink bytes
    interfaces       adds the packet headers, for --count-link
    _byte_count      collects the bytes of one round, and itemizes their protocol overhead
    _accounts        the same bytes as values, in the form of the result files
    _ledger          adds up the rounds; every report reads its summary
    _figures         the medians over devices, which f devices cannot distort, and savings

Only a networked server imports `traffic_counter` and `interfaces`, which use sockets.
"""

from comlad_server.ledger._accounts import (
    ATTACHED,
    DIRECTIONS,
    LAYERS,
    Account,
    Accounts,
    Bytes,
    DeviceBytes,
    Direction,
    Layer,
    Purpose,
    StreamBytes,
    add_accounts,
    as_unfinished,
    outermost,
    total_of,
)
from comlad_server.ledger._byte_count import (
    ByteCount,
    Framing,
    MessageCounter,
    MessagePart,
    OutgoingMessage,
    Overhead,
    group_by_message_size,
    overhead,
)
from comlad_server.ledger._downloads import DownloadPurposes
from comlad_server.ledger._figures import (
    ConfiguredAttackers,
    Figure,
    Figures,
    RoundRoles,
    float32_round_bytes,
    medians,
    two_way_saving,
)
from comlad_server.ledger._ledger import Ledger, TrafficSummary

__all__ = [
    "ATTACHED",
    "DIRECTIONS",
    "LAYERS",
    "Account",
    "Accounts",
    "ByteCount",
    "Bytes",
    "ConfiguredAttackers",
    "DeviceBytes",
    "Direction",
    "DownloadPurposes",
    "Figure",
    "Figures",
    "Framing",
    "Layer",
    "Ledger",
    "MessageCounter",
    "MessagePart",
    "OutgoingMessage",
    "Overhead",
    "Purpose",
    "RoundRoles",
    "StreamBytes",
    "TrafficSummary",
    "add_accounts",
    "as_unfinished",
    "float32_round_bytes",
    "group_by_message_size",
    "medians",
    "outermost",
    "overhead",
    "total_of",
    "two_way_saving",
]
