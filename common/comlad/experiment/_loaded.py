"""An experiment together with its data, and the interface of the features that set it up."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from comlad.coordinator import Coordinator
from comlad.estimators import Vector
from comlad.experiment._experiment import Experiment
from comlad.method import Method
from comlad.problems import Arrays, Data, Objective
from comlad.rounds import HookState, RoundHook, ServerState
from comlad.runs import Totals

Saved = Mapping[str, HookState]  # by the name of the hook
Hooks = Iterable[RoundHook]


@dataclass(frozen=True)
class Loaded:
    """An experiment and its data, validated against each other."""

    experiment: Experiment  # including all defaults that depend on the data
    data: Data  # of all devices; without training data if devices hold their own
    objective: Objective  # over all data; over the test data if the server has no other
    evaluated: Objective  # over the samples on which the model is evaluated
    device_data: Arrays = field(default_factory=dict)  # the samples that `with_device_data` loads
    device_source: str = ""  # the path pattern from which it read them
    reporting: Mapping[int, Arrays] = field(default_factory=dict)  # held-out samples, by device id

    def with_buffers(self, buffers: Vector | None) -> "Loaded":
        """The same run, with objectives that use these buffers; None keeps the initial ones."""
        if buffers is None or not len(buffers):
            return self
        return replace(
            self,
            objective=self.objective.with_buffers(buffers),
            evaluated=self.evaluated.with_buffers(buffers),
        )

    @property
    def all_data(self) -> Data:
        """The data, including the devices' own samples if they are on this machine."""
        return replace(self.data, train=self.device_data or self.data.train)

    @property
    def sizes(self) -> list[int]:
        """The sample count of each subset; empty if there are no samples on this machine."""
        sizes = getattr(self.objective, "sizes", ())
        return [int(size) for size in sizes] if self.all_data.train else []


class Feature:
    """The points at which a feature can act, in the order of a run. By default it does nothing."""

    def __init__(self, run: Loaded) -> None:
        self.run = run
        self.experiment = run.experiment

    @staticmethod
    def warnings(experiment: Experiment) -> Iterable[str]:
        """The warnings that do not depend on the data."""
        return ()

    def resolved(self) -> dict[str, Any]:
        """The fields of the experiment whose defaults depend on the data."""
        return {}

    def check(self) -> None:
        """Raise ConfigError if the feature does not work with this data."""

    def check_local_devices(self) -> None:
        """Raise ConfigError if the devices cannot run on this machine."""

    def describe(self) -> Iterable[str]:
        """The lines to print before a run."""
        return ()

    def adapt(self, method: Method) -> Method:
        """Return the stages of a round with the changes that the feature needs."""
        return method

    def method_warnings(self, method: Method) -> Iterable[str]:
        """The warnings that depend on the data or on the stages of a round."""
        return ()

    def hooks(
        self, method: Method, coordinator: Coordinator, start: ServerState, saved: Saved
    ) -> Hooks:
        """Create the feature's round hooks, from their `saved` states if the run is resumed."""
        return ()

    def summary(self, samples: Mapping[int, int], totals: Totals) -> dict[str, Any]:
        """The keys that the feature adds to summary.json; `samples` are the claimed counts."""
        return {}
