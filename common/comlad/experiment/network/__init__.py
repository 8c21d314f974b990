"""The `[network]` table of an experiment, and a model of a link's transfer times.

Read `_link.py` first: it computes when a transfer over one link ends. `_table.py` turns the
settings into links.
"""

from comlad.experiment.network._fleet import Fleet
from comlad.experiment.network._link import PACKET_BYTES, Channel, Link, Outage, Trace, packet_bytes
from comlad.experiment.network._table import PROFILES, Network

__all__ = [
    "PACKET_BYTES",
    "PROFILES",
    "Channel",
    "Fleet",
    "Link",
    "Network",
    "Outage",
    "Trace",
    "packet_bytes",
]
