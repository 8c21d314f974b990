"""The links and the speeds of all devices of a run."""

from collections.abc import Sequence
from dataclasses import dataclass

from comlad.experiment.network._table import Computer, Network
from comlad.rng import RandomStream, server_generator


@dataclass(frozen=True, slots=True)
class Fleet:
    """The links and the computation speeds of a run's N devices."""

    network: Network
    computers: Sequence[Computer]
    seed: int
    gradients: int  # the number of subset gradients in one local step
    steps: int  # the local steps in a round

    def step_seconds(self, round: int) -> list[float]:
        """Each device's time for a local step in a round."""
        rng = server_generator(self.seed, RandomStream.JITTER, round)
        draws = rng.uniform(-1, 1, len(self.computers)).tolist()
        return [
            self.gradients * computer.seconds * (1 + computer.jitter * draw)
            for computer, draw in zip(self.computers, draws, strict=True)
        ]
