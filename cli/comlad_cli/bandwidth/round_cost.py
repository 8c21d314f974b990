"""The bytes and the processing time of a round, and the link rate below which compression pays.

A rate is in bit/s, and applies to both directions of each device's own link.
"""

import math
from typing import NamedTuple

from comlad.errors import ConfigError
from comlad.experiment.experiment import Experiment
from comlad.links.link import packet_bytes
from comlad_cli.bandwidth.expected_sizes import MessageSizes, expected_message_sizes
from comlad_cli.bandwidth.traffic import Federation
from comlad_cli.engines.processing import device_seconds, server_seconds
from comlad_server.setup.prepare import method_for_layout

# The messages of uncompressed methods differ by fields such as a sample count.
_NEGLIGIBLE_BITS = 8 * 128


class RoundCost(NamedTuple):
    """The cost of a method's round, without training.

    Attributes:
        federation: The model and the devices.
        sizes: The message bytes of one device.
        device_s: The processing time of a device.
        server_s: The processing time of the server.
        sends_changes: Whether rounds send only the changes of the model or of its buffers. The
            first download then counts as setup, as in the ledger.
    """

    federation: Federation
    sizes: MessageSizes
    device_s: float
    server_s: float
    sends_changes: bool = False

    @classmethod
    def of(cls, experiment: Experiment, federation: Federation) -> RoundCost:
        """Estimate an experiment with the federation's model; raises ConfigError on a mismatch."""
        method = method_for_layout(experiment, federation.layout, federation.own_objective)
        downlink = method.downlink.settings
        compresses_downlink = downlink.delta or downlink.bits is not None
        if compresses_downlink and experiment.devices.participants < federation.devices:
            problem = "an estimate cannot predict a compressed downlink for devices that sit out"
            fix = "measure the experiment instead"
            raise ConfigError(f"{problem}; {fix}", key="devices.per_round", code="conflict")

        device = device_seconds(method, experiment.device_state)
        has_buffers = len(method.initial_buffers) > 0
        return cls(
            federation=federation,
            sizes=expected_message_sizes(experiment, method, federation.changing_buffers),
            device_s=device.total,
            server_s=server_seconds(method),
            sends_changes=compresses_downlink or has_buffers,
        )

    @property
    def round_bytes(self) -> int:
        return self.sizes.up + self.sizes.down

    @property
    def setup_bytes(self) -> int:
        sizes = self.sizes
        return sizes.warm_start + sizes.final + (sizes.first if self.sends_changes else 0)

    def total_bytes(self, rounds: int) -> int:
        """A device's bytes in a whole run, from the first download to the final model."""
        sizes = self.sizes
        first_round = sizes.first + (sizes.warm_start or sizes.up)
        return first_round + (rounds - 1) * self.round_bytes + sizes.final

    @property
    def processing_s(self) -> float:
        return self.device_s + self.server_s

    @property
    def bits(self) -> int:
        """The size of a device's IP packets in both directions."""
        return 8 * (packet_bytes(self.sizes.down) + packet_bytes(self.sizes.up))

    def break_even_rate(self, baseline: RoundCost) -> float:
        """The rate below which a round is shorter than that of the baseline.

        It is 0 if the method saves no bytes, and infinite if it also saves processing time.
        """
        saved_bits = baseline.bits - self.bits
        if saved_bits <= _NEGLIGIBLE_BITS:
            return 0.0
        added_s = self.processing_s - baseline.processing_s
        return saved_bits / added_s if added_s > 0 else math.inf
