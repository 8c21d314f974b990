"""An experiment together with its data."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from comlad.estimators import Vector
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
        reporting: The samples that devices hold out to report metrics on, by device id.
    """

    experiment: Experiment
    data: Data
    objective: Objective
    evaluated: Objective
    device_data: Arrays = field(default_factory=dict)
    device_source: str = ""
    reporting: Mapping[int, Arrays] = field(default_factory=dict)

    def with_buffers(self, buffers: Vector | None) -> "Loaded":
        """The same run, with objectives that use these buffers; None keeps the initial ones."""
        if buffers is None or not len(buffers):
            return self
        objective, evaluated = (x.with_buffers(buffers) for x in (self.objective, self.evaluated))
        return replace(self, objective=objective, evaluated=evaluated)

    @property
    def all_data(self) -> Data:
        """The data, including the devices' own samples if they are on this machine."""
        return replace(self.data, train=self.device_data or self.data.train)

    @property
    def sizes(self) -> list[int]:
        """The sample count of each subset; empty if there are no samples on this machine."""
        sizes = getattr(self.objective, "sizes", ())
        return [int(size) for size in sizes] if self.all_data.train else []
