"""Estimate the bytes of one round for a script's tensors."""

from pathlib import Path
from typing import NamedTuple

from comlad.arrays.tensors import read_layout
from comlad_lab.bandwidth.expected_sizes import MessageSizes
from comlad_lab.bandwidth.traffic import Federation
from comlad_lab.check._setup import Setup

_OWN_SETTINGS = "your experiment"
# The tables that determine the size of the messages.
_METHOD_TABLES = ("preset", "coding", "estimator", "compressor", "downlink", "step")


class PresetTraffic(NamedTuple):
    """The message bytes of one device with a preset, or with the user's settings."""

    settings: str
    sizes: MessageSizes


def estimate_traffic(setup: Setup, initial: Path, changing_buffers: int) -> list[PresetTraffic]:
    """Return the traffic with each preset, and with the user's own settings if there are any."""
    federation = Federation(read_layout(initial), setup.experiment.devices.count, changing_buffers)
    rows = federation.traffic_of_presets()

    own = {name: table for name, table in setup.tables.items() if name in _METHOD_TABLES}
    if own.keys() - {"step"}:
        own["problem"] = setup.tables["problem"]
        rows[_OWN_SETTINGS] = federation.traffic(own)
    return [PresetTraffic(settings, sizes) for settings, sizes in rows.items()]
