"""Estimate a training script's traffic from its tensors, for `comlad bandwidth` and `check`."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from comlad.arrays.tensors import Layout
from comlad.experiment import PRESETS, Experiment, read_experiment
from comlad.wire import readable_bytes
from comlad_lab.bandwidth.expected_sizes import MessageSizes, expected_message_sizes
from comlad_server.setup import method_for_layout

# Aggregators have requirements, such as validation samples, that do not affect the messages.
PLACEHOLDER_AGGREGATOR: dict[str, Any] = {"aggregator": {"kind": "mean"}}
RANGE_NOTE = (
    "A range depends on the updates. Its lower end applies if all devices send the same "
    "coordinates, and its upper end if they choose them independently."
)


@dataclass(frozen=True)
class Federation:
    """Devices that train one model with their own scripts.

    Attributes:
        layout: The model's tensors.
        devices: The number of devices, all of which reply in every round.
        changing_buffers: The number of buffer values that a round changes.
    """

    layout: Layout
    devices: int
    changing_buffers: int = 0

    def traffic_of_presets(self) -> dict[str, MessageSizes]:
        """Estimate the message bytes of one device with the defaults of each built-in preset."""
        return {name: self.traffic({"preset": name}) for name in PRESETS.builtin}

    def traffic(self, tables: Mapping[str, Any]) -> MessageSizes:
        """Estimate the message bytes of one device.

        Args:
            tables: The tables of an experiment that select its method, such as [compressor].

        Raises:
            ConfigError: The tables are invalid, or do not fit the model.
        """
        method = method_for_layout(self.experiment(tables), self.layout)
        return expected_message_sizes(method, self.changing_buffers)

    def experiment(self, tables: Mapping[str, Any]) -> Experiment:
        """An experiment of these devices. The arguments are those of `traffic`."""
        run = {"rounds": 2, "devices": {"count": self.devices}, "problem": {"kind": "script"}}
        return read_experiment({**run, **tables, **PLACEHOLDER_AGGREGATOR})


def readable_download(sizes: MessageSizes) -> str:
    """Format the download of a round, as a range such as "1.5–9.0 MB" if the updates matter."""
    low = readable_bytes(sizes.down_if_same_coordinates)
    high = readable_bytes(sizes.down)
    if low == high:
        return high
    number, _, unit = low.partition(" ")
    return f"{number}–{high}" if high.endswith(f" {unit}") else f"{low}–{high}"
