"""The checks of a loaded run that depend on its data, or on where its devices run."""

from comlad_server.setup._features import features_of
from comlad_server.setup._features.weights import sample_counts
from comlad_server.setup._loaded import LoadedRun
from comlad_server.setup._membership_changes import check_remaining_weight


def check_features(run: LoadedRun) -> None:
    """Raise ConfigError if a feature does not work with the data."""
    for feature in features_of(run):
        feature.check()


def check_local_devices(run: LoadedRun) -> None:
    """Raise ConfigError if the devices cannot run on this machine."""
    for feature in features_of(run):
        feature.check_local_devices()


def check_weights(run: LoadedRun) -> None:
    """Raise ConfigError if the attackers may hold half of the total weight."""
    experiment = run.experiment
    samples = sample_counts(run)
    weighting = experiment.weighting(samples)
    check_remaining_weight(experiment, samples)
    weighting.check(experiment.aggregator, "tolerate", table="devices")
