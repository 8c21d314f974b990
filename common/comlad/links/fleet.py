"""The links and the speeds of all devices of a run."""

from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median

from comlad.links.table import Computer, Network
from comlad.rng import RandomStream, server_generator


@dataclass(frozen=True, slots=True)
class Fleet:
    """The links and the computation speeds of a run's N devices."""

    network: Network
    computers: Sequence[Computer]
    seed: int
    gradients: int  # the number of subset gradients in one local step

    @property
    def server_gradient_s(self) -> float | None:
        """The server's time for one gradient of one subset; None if it is unknown."""
        server = self.network.server
        if server is None or server.compute_s is None:
            return median(computer.seconds for computer in self.computers) or None
        return server.compute_s

    @property
    def aggregate_s(self) -> float | None:
        """The server's time for the aggregation and the step of a round; None if it is unknown."""
        server = self.network.server
        return None if server is None else server.aggregate_s

    def step_seconds(self, round: int) -> list[float]:
        """Each device's time for a local step in a round."""
        rng = server_generator(self.seed, RandomStream.JITTER, round)
        draws = rng.uniform(-1, 1, len(self.computers)).tolist()
        return [
            self.gradients * computer.seconds * (1 + computer.jitter * draw)
            for computer, draw in zip(self.computers, draws, strict=True)
        ]
