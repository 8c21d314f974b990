"""The check of a loaded run's aggregation weights, which depend on its data."""

from comlad_server.setup.features.weights import sample_counts
from comlad_server.setup.loaded import LoadedRun
from comlad_server.setup.membership_changes import check_remaining_weight


def check_weights(run: LoadedRun) -> None:
    """Raise ConfigError if the attackers may hold half of the total weight."""
    experiment = run.experiment
    samples = sample_counts(run)
    weighting = experiment.weighting(samples)
    check_remaining_weight(experiment, samples)
    weighting.check(experiment.aggregator, "tolerate", table="devices")
