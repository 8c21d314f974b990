"""An experiment together with its data."""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import cached_property

from comlad.algorithms.estimators import Vector
from comlad.experiment.experiment import Experiment
from comlad.problems import Data, Objective
from comlad.rounds.data_digests import data_digests


@dataclass(frozen=True)
class LoadedRun:
    """An experiment and its data, validated against each other.

    This is the first step of `prepare`. `PreparedRun` adds the stages that make it runnable.

    Attributes:
        experiment: The settings, including all defaults that depend on the data.
        data: The data of all devices. It has no samples if the devices run scripts.
        objective: The objective over all training data.
        evaluation_objective: The objective over the samples that evaluate the model.
    """

    experiment: Experiment
    data: Data
    objective: Objective
    evaluation_objective: Objective

    def with_buffers(self, buffers: Vector | None) -> LoadedRun:
        """The same run, with objectives that use these buffers; None keeps the initial ones."""
        if buffers is None or not len(buffers):
            return self
        return replace(
            self,
            objective=self.objective.with_buffers(buffers),
            evaluation_objective=self.evaluation_objective.with_buffers(buffers),
        )

    @cached_property
    def data_digests(self) -> Mapping[int, int]:
        """The digest of each subset that the problem reads from files; raises ConfigError."""
        return data_digests(self.objective, range(self.experiment.devices.count))

    @property
    def sizes(self) -> list[int]:
        """The sample count of each data subset; empty if the server has no samples."""
        if not self.data.train:
            return []
        sizes = getattr(self.objective, "sizes", ())  # not every objective is a sum over samples
        return [int(size) for size in sizes]
