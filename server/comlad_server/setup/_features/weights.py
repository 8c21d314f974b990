"""Set up [problem] weights = "samples": updates are weighted by their devices' sample counts."""

from msgspec import structs

from comlad.problems.datasets import weights_by_samples
from comlad_server.records import JobSummary, WeightSummary
from comlad_server.setup._loaded import Feature, LoadedRun, SummaryFacts


class SampleWeights(Feature):
    def describe(self) -> list[str]:
        devices = self.experiment.devices
        f = devices.tolerated_per_round
        has_default_cap = self.experiment.weighting({}).has_default_cap
        if not has_default_cap or not f or devices.participants == devices.member_count:
            return []
        shares = min(3 * f + 1, devices.participants)
        return [
            f"weights: each device is capped at 1/{shares} of a round's weight because the counts "
            "are unverified; to lift the cap, set devices.samples to verified counts"
        ]

    def summary(self, summary: JobSummary, facts: SummaryFacts) -> JobSummary:
        if not facts.samples:
            return summary
        weighting = self.experiment.weighting(facts.samples)
        aggregation = self.experiment.aggregator
        devices = self.experiment.devices
        members = [device for device in weighting.weights if devices.is_member(device)]
        weights = WeightSummary(
            by_device={device: weighting.weights[device] for device in members},
            tolerated=weighting.byzantine_weight(),
            unprotected=list(weighting.unprotected(aggregation)),
            overstated=sorted(weighting.overstated),
            capped=sorted(weighting.capped),
        )
        return structs.replace(summary, weights=weights)


def sample_counts(run: LoadedRun) -> dict[int, int]:
    """Map device ids to sample counts; empty unless counts are weights and known locally."""
    if not weights_by_samples(run.experiment.problem):
        return {}
    sizes = run.data.train.get("sizes", ())
    devices = run.experiment.devices
    return {device: int(size) for device, size in enumerate(sizes) if devices.is_member(device)}
