"""Set up [problem] weights = "samples": updates are weighted by their devices' sample counts."""

from collections.abc import Mapping

from comlad.experiment.experiment import Experiment
from comlad.problems.datasets import weights_by_samples
from comlad_server.records.summary import WeightSummary
from comlad_server.setup.loaded import LoadedRun


def describe_weight_cap(experiment: Experiment) -> str | None:
    """Describe the default cap on weights in a run that samples devices; None if there is none."""
    if not weights_by_samples(experiment.problem):
        return None
    devices = experiment.devices
    f = devices.tolerated_per_round
    has_default_cap = experiment.weighting({}).has_default_cap
    if not has_default_cap or not f or devices.participants == devices.member_count:
        return None

    shares = min(3 * f + 1, devices.participants)
    return (
        f"each device is capped at 1/{shares} of a round's weight because the counts are "
        "unverified; to lift the cap, set devices.samples to verified counts"
    )


def weight_summary(experiment: Experiment, samples: Mapping[int, int]) -> WeightSummary | None:
    """The key `weights` of summary.json; None unless known sample counts weight the updates."""
    if not samples or not weights_by_samples(experiment.problem):
        return None
    weighting = experiment.weighting(samples)
    members = [device for device in weighting.weights if experiment.devices.is_member(device)]
    return WeightSummary(
        by_device={device: weighting.weights[device] for device in members},
        tolerated=weighting.byzantine_weight(),
        unprotected=list(weighting.unprotected(experiment.aggregator)),
        overstated=sorted(weighting.overstated),
        capped=sorted(weighting.capped),
    )


def sample_counts(run: LoadedRun) -> dict[int, int]:
    """Map device ids to sample counts; empty unless counts are weights and known locally."""
    if not weights_by_samples(run.experiment.problem):
        return {}
    sizes = run.data.train.get("sizes", ())
    devices = run.experiment.devices
    return {device: int(size) for device, size in enumerate(sizes) if devices.is_member(device)}
