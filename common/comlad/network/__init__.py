"""The `[network]` table of an experiment, and a model that computes its transfer times.

Read `_link.py` first: it computes when a transfer over one link ends. `_table.py` turns the
settings into links, and `_timeline.py` simulates many concurrent transfers.
`_transfer_times.py` estimates the time of a round without simulating it.
"""

from comlad.network._link import Channel, Link, Outage
from comlad.network._table import PROFILES, Network
from comlad.network._timeline import Delivery, Fleet, Timeline
from comlad.network._transfer_times import TransferTimes

__all__ = [
    "PROFILES",
    "Channel",
    "Delivery",
    "Fleet",
    "Link",
    "Network",
    "Outage",
    "Timeline",
    "TransferTimes",
]
