"""Warnings about [problem] weights with a robust aggregator."""

from collections.abc import Mapping

from comlad.errors import Notice
from comlad_server.setup.prepared import PreparedRun


def sample_weight_warnings(
    prepared: PreparedRun, samples: Mapping[int, int] | None = None
) -> list[Notice]:
    """Warn about the sample counts (default: of the devices whose data is on this machine).

    A server learns the counts only when its devices join, so `before_run` omits these warnings.
    """
    experiment = prepared.experiment
    weighting = experiment.weighting(prepared.samples if samples is None else samples)
    return weighting.warnings(experiment.aggregator)
