"""The coverage of a site metric: the devices, and the share of the samples, that it describes.

A combined site metric is the mean over the devices that have reported it. If a device with hard
data leaves, the mean improves although the model gets worse. A value is therefore shown with its
coverage.
"""

from collections import defaultdict
from collections.abc import Collection, Mapping

from msgspec import Struct

from comlad.rounds.evaluation import MetricReport
from comlad.system.printable import printable
from comlad_server.records.metrics import Metrics, describe_metrics


class Coverage(Struct, frozen=True):
    """The devices that a result covers."""

    sites: int
    of: int  # the number of devices in the run, without retired ones
    samples: float | None = None  # their share of the claimed samples; None if that is unknown
    without_count: int = 0  # the number of devices that this share, if it is known, leaves out

    @classmethod
    def of_devices(cls, covered: Collection[int], samples: Mapping[int, int | None]) -> Coverage:
        """The coverage of some devices; `samples` has the count, or None, of each active one."""
        known = {device: count for device, count in samples.items() if count}
        active = samples.keys() & covered
        without_count = len(samples) - len(known)

        covered_samples = sum(known.get(device, 0) for device in active)
        total = sum(known.values())
        # If counts are missing, a share of 0% or 100% would only describe which counts are known.
        is_informative = 0 < covered_samples < total or not without_count
        if not is_informative:
            return cls(len(active), of=len(samples))
        share = covered_samples / total
        return cls(len(active), of=len(samples), samples=share, without_count=without_count)

    def __str__(self) -> str:
        text = f"{self.sites} of {self.of} devices"
        if self.samples is None or self.sites == self.of:
            return text
        noun = "known samples" if self.without_count else "samples"
        return f"{text} with {format_share(self.samples)} of the {noun}"


def format_share(share: float) -> str:
    """A percentage. Only nothing is 0%, and only everything is 100%."""
    if 0 < share < 0.01:
        return "<1%"
    if 0.99 < share < 1:
        return ">99%"
    return f"{share:.0%}"


def reporters_of(
    combined: Collection[str],
    reports: Mapping[int, MetricReport],
    round: int,
    excluded: Collection[int],
) -> dict[str, list[int]]:
    """The ascending ids of the devices behind each combined metric of a round's model."""
    counted = [
        device
        for device in sorted(reports)
        if reports[device].round == round and device not in excluded
    ]
    return {
        name: [device for device in counted if name in reports[device].metrics] for name in combined
    }


def describe_covered(metrics: Metrics, coverage: Mapping[str, Coverage]) -> list[str]:
    """Format metrics as `describe_metrics` does, and add the coverage of the site metrics.

    Metrics with the same coverage share one entry: "loss 0.3, accuracy 0.9 (2 of 3 devices)".
    """
    groups: dict[Coverage, dict[str, float | None]] = defaultdict(dict)
    others = {}
    for name, value in metrics.items():
        if name in coverage:
            groups[coverage[name]][name] = value
        else:
            others[name] = value

    texts = [printable(text) for text in describe_metrics(others)]
    for covered, group in groups.items():
        values = ", ".join(printable(text) for text in describe_metrics(group))
        texts.append(f"{values} ({covered})")
    return texts
