"""An experiment together with its data."""

from dataclasses import dataclass, field, replace

from comlad.experiment._experiment import Experiment
from comlad.problems import Arrays, Data, Objective


@dataclass(frozen=True)
class Loaded:
    """An experiment and its data, validated against each other.

    Args:
        experiment: The experiment, including all defaults that depend on the data.
        data: The data of all devices. It has no training data if devices hold their own.
        objective: The objective over all data; over the test data if the server has no other.
        evaluated: The objective over the samples on which the model is evaluated.
        device_data: The devices' own samples, if `with_device_data` has loaded them.
        device_source: The path pattern from which they were read.
        reporting: The ids of devices that hold out some of their samples to report metrics.
    """

    experiment: Experiment
    data: Data
    objective: Objective
    evaluated: Objective
    device_data: Arrays = field(default_factory=dict)
    device_source: str = ""
    reporting: frozenset[int] = frozenset()

    @property
    def all_data(self) -> Data:
        """The data, including the devices' own samples if they are on this machine."""
        return replace(self.data, train=self.device_data or self.data.train)

    @property
    def sizes(self) -> list[int]:
        """The sample count of each subset; empty if there are no samples on this machine."""
        sizes = getattr(self.objective, "sizes", ())
        return [int(size) for size in sizes] if self.all_data.train else []
