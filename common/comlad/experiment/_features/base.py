"""The interface of optional features."""

from collections.abc import Iterable, Mapping
from typing import Any

from comlad.engine import HookState, Roster, RoundHook, ServerState
from comlad.experiment._experiment import Experiment
from comlad.experiment._loaded import Loaded
from comlad.method import Method
from comlad.problems import Objective
from comlad.runs import Totals


class Feature:
    """The points at which a feature can act, in the order of a run. By default it does nothing."""

    @classmethod
    def of(cls, experiment: Experiment) -> "Feature | None":
        """The feature with its settings; None if the experiment does not use it."""
        return None

    def resolve(self, experiment: Experiment, objective: Objective) -> Experiment:
        """Fill in the defaults that depend on the data."""
        return experiment

    def check(self, run: Loaded) -> None:
        """Raise ConfigError if the feature does not work with this data."""

    def check_local_devices(self, run: Loaded) -> None:
        """Raise ConfigError if the devices cannot run on this machine."""

    def describe(self, run: Loaded) -> Iterable[str]:
        """The lines to print before a run."""
        return ()

    def warnings(self, experiment: Experiment) -> Iterable[str]:
        """The warnings that do not depend on the data."""
        return ()

    def run_warnings(self, run: Loaded, method: Method) -> Iterable[str]:
        """The warnings that depend on the data."""
        return ()

    def adapt(self, run: Loaded, method: Method) -> Method:
        """Replace stages of the method."""
        return method

    def configure(self, run: Loaded, roster: Roster) -> None:
        """Set up a new roster."""

    def hooks(
        self,
        run: Loaded,
        method: Method,
        roster: Roster,
        start: ServerState,
        saved: Mapping[str, HookState],
    ) -> Iterable[RoundHook]:
        """Create the feature's round hooks."""
        return ()

    def summary(self, run: Loaded, samples: Mapping[int, int], totals: Totals) -> dict[str, Any]:
        """The keys that the feature adds to summary.json; `samples` are the roster's."""
        return {}
