"""Set up [problem] weights = "samples": updates are weighted by their devices' sample counts."""

from collections.abc import Iterator, Mapping
from typing import Any, Self

from comlad.datasets import (
    weights_by_samples,
)
from comlad.engine import Roster
from comlad.experiment._experiment import Experiment
from comlad.experiment._features.base import Feature
from comlad.experiment._loaded import Loaded
from comlad.runs import Totals


class SampleWeights(Feature):
    @classmethod
    def of(cls, experiment: Experiment) -> Self | None:
        return cls() if weights_by_samples(experiment.problem) else None

    def warnings(self, experiment: Experiment) -> Iterator[str]:
        if hasattr(experiment.attack, "aggregator"):
            yield "[attack] is optimized against the unweighted aggregator, so it may be weak here"

    def configure(self, run: Loaded, roster: Roster) -> None:
        roster.weigh = run.experiment.weighting
        roster.samples = (
            sample_counts(run) if run.data.train else {}
        )  # otherwise devices claim them

    def summary(self, run: Loaded, samples: Mapping[int, int], totals: Totals) -> dict[str, Any]:
        weighting, aggregation = run.experiment.weighting(samples), run.experiment.aggregator
        weights = {
            "by_device": {str(device): weight for device, weight in weighting.weights.items()},
            "tolerated": weighting.byzantine(),
            "unprotected": weighting.unprotected(aggregation),
            "overstated": sorted(weighting.overstated),
            "warnings": weighting.warnings(aggregation),
        }
        return {"weights": weights} if samples else {}


def sample_counts(run: Loaded) -> dict[int, int]:
    """The sample count of each device, if counts are weights and the data is on this machine."""
    if not weights_by_samples(run.experiment.problem):
        return {}
    return dict(enumerate(map(int, run.all_data.train.get("sizes", ()))))
