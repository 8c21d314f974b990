"""The `[network]` table of an experiment, and a model of its links that needs no clock."""

from comlad.network._link import Channel, Link, Outage
from comlad.network._table import PROFILES, Network
from comlad.network._timeline import Delivery, Fleet, Timeline

__all__ = ["PROFILES", "Channel", "Delivery", "Fleet", "Link", "Network", "Outage", "Timeline"]
