"""The part of a run's totals that describes each site's updates, compared with those of the others.

These totals are a function of the round records, and their size does not grow with the run. A
*relative* norm or distance is divided by the median of its round.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from statistics import median
from typing import Any

from comlad.rounds import EARLY_ROUNDS
from comlad_server.records._records import RoundRecord

# The number of a site's latest measurements that describe its current updates.
_RECENT_COUNT = 10
# A relative value is capped, so that it stays finite even next to a tiny median.
_MAX_RATIO = 1e30


@dataclass
class SiteUpdates:
    """The measurements of one site's updates.

    Attributes:
        norms: The latest relative norms.
        distances: The latest relative distances from the aggregate.
        last_norm: The latest absolute norm.
        first_norm: The first relative norm in the early rounds, unless that update was stale.
        early_count: The number of measurements in the early rounds.
        early_alignment: The sum of their cosine similarities to the aggregate.
        early_agreement: The sum of their cosine similarities to the other sites' updates.
        influence: The sum of its influences. Each also stands for the unmeasured steps before it.
        mean_influence: The same sum if the aggregator had been the mean.
        weight: The same sum of its shares of the weight.
        chances: The expected number of measured rounds in which it would have had any influence, if
            the aggregator had picked its updates at random.
    """

    norms: list[float] = field(default_factory=list)
    distances: list[float] = field(default_factory=list)
    last_norm: float = 0.0
    first_norm: float | None = None
    early_count: int = 0
    early_alignment: float = 0.0
    early_agreement: float = 0.0
    influence: float = 0.0
    mean_influence: float = 0.0
    weight: float = 0.0
    chances: float = 0.0

    @property
    def norm(self) -> float | None:
        """The typical relative norm of the latest updates."""
        return median(self.norms) if self.norms else None

    @property
    def distance(self) -> float | None:
        """The typical relative distance of the latest updates."""
        return median(self.distances) if self.distances else None


@dataclass
class UpdateTotals:
    """The measurements of all sites' updates.

    Attributes:
        sites: By device id. A device without a measured update has no entry.
        initial_losses: The loss of the initial model that each device has reported.
        early_losses: Its latest reported loss of a later model in the early rounds.
        initial_norm: The median norm of the updates in the first measured round.
        steps: The number of steps that the sums of influences stand for.
        unmeasured_steps: The number of steps since the last measurement.
    """

    sites: dict[int, SiteUpdates] = field(default_factory=dict)
    initial_losses: dict[int, float] = field(default_factory=dict)
    early_losses: dict[int, float] = field(default_factory=dict)
    initial_norm: float | None = None
    steps: int = 0
    unmeasured_steps: int = 0

    def influence(self, device: int) -> float | None:
        """A device's mean influence in all steps, also those without it; None if it is unknown."""
        if not self.steps or device not in self.sites:
            return None
        return self.sites[device].influence / self.steps

    def loss_ratio(self, device: int) -> float | None:
        """A device's early loss divided by its initial loss; None unless both are positive."""
        initial = self.initial_losses.get(device, 0)
        early = self.early_losses.get(device, 0)
        return min(early / initial, _MAX_RATIO) if initial > 0 and early > 0 else None

    def add(self, record: RoundRecord, weights: Mapping[int, int]) -> None:
        """Add the next round. `weights` is empty if the updates are unweighted."""
        for device, report in record.participation.reports.items():
            if "loss" in report.metrics and report.round <= EARLY_ROUNDS:
                losses = self.initial_losses if report.round == 0 else self.early_losses
                losses[device] = report.metrics["loss"]
        if record.skipped is not None:
            return

        self.unmeasured_steps += 1
        norms = _measured(record, "norm")
        if not norms:
            return
        for device in norms:
            self.sites.setdefault(device, SiteUpdates())
        self._add_lengths(record, norms)
        self._add_directions(record)
        self._add_influences(_measured(record, "influence"), norms, weights)
        self.unmeasured_steps = 0

    def to_json(self) -> dict[str, Any]:
        """All attributes as JSON values. Mappings become lists of pairs, to keep int keys."""
        return vars(self) | {
            "sites": [(device, vars(site)) for device, site in self.sites.items()],
            "initial_losses": list(self.initial_losses.items()),
            "early_losses": list(self.early_losses.items()),
        }

    @classmethod
    def from_json(cls, table: Mapping[str, Any]) -> "UpdateTotals":
        return cls(
            sites={device: SiteUpdates(**site) for device, site in table["sites"]},
            initial_losses=dict(table["initial_losses"]),
            early_losses=dict(table["early_losses"]),
            initial_norm=table["initial_norm"],
            steps=table["steps"],
            unmeasured_steps=table["unmeasured_steps"],
        )

    def _add_lengths(self, record: RoundRecord, norms: Mapping[int, float]) -> None:
        if self.initial_norm is None:
            self.initial_norm = median(norms.values())
        for device, norm in _relative(norms).items():
            site = self.sites[device]
            site.last_norm = norms[device]
            # A stale update was computed at an earlier model, where all updates were larger.
            is_fresh = not record.staleness.get(device)
            if not site.norms and is_fresh and record.round < EARLY_ROUNDS:
                site.first_norm = norm
            site.norms = [*site.norms, norm][-_RECENT_COUNT:]

        for device, distance in _relative(_measured(record, "distance")).items():
            site = self.sites.setdefault(device, SiteUpdates())
            site.distances = [*site.distances, distance][-_RECENT_COUNT:]

    def _add_directions(self, record: RoundRecord) -> None:
        # Near convergence, the updates of healthy sites cancel out, so they disagree too.
        if record.round >= EARLY_ROUNDS:
            return
        alignments = _measured(record, "alignment")
        agreements = _measured(record, "agreement")
        for device in self.sites.keys() & alignments.keys() & agreements.keys():
            site = self.sites[device]
            site.early_count += 1
            site.early_alignment += alignments[device]
            site.early_agreement += agreements[device]

    def _add_influences(
        self,
        influences: Mapping[int, float],
        norms: Mapping[int, float],
        weights: Mapping[int, int],
    ) -> None:
        largest = max(norms.values())
        if not influences or largest == 0:
            return
        steps = self.unmeasured_steps
        self.steps += steps

        mean_terms = {
            device: weights.get(device, 1) * (norms[device] / largest) for device in norms
        }
        mean_total = sum(mean_terms.values())
        total_weight = sum(weights.get(device, 1) for device in norms)
        picked_share = sum(influence > 0 for influence in influences.values()) / len(influences)
        for device, term in mean_terms.items():
            site = self.sites[device]
            site.influence += steps * influences[device]
            site.mean_influence += steps * term / mean_total
            site.weight += steps * weights.get(device, 1) / total_weight
            site.chances += picked_share


def _measured(record: RoundRecord, name: str) -> dict[int, float]:
    numbers = record.replies.get(name, ())
    return {device: number for device, number in enumerate(numbers) if number is not None}


def _relative(values: Mapping[int, float]) -> dict[int, float]:
    """Divide the values by their median; empty if there is nothing to compare."""
    typical = median(values.values()) if len(values) > 1 else 0
    if typical == 0:
        return {}
    return {device: min(value / typical, _MAX_RATIO) for device, value in values.items()}
