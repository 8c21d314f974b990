"""Warnings about [problem] weights with a robust aggregator."""

from comlad.errors import Notice
from comlad_server.setup.prepared import PreparedRun


def sample_weight_warnings(prepared: PreparedRun) -> list[Notice]:
    """Warn about the sample counts of devices whose data is on this machine.

    A server learns the counts only when its devices join, so `before_run` omits these warnings.
    """
    experiment = prepared.experiment
    weighting = experiment.weighting(prepared.samples)
    return weighting.warnings(experiment.aggregator)
