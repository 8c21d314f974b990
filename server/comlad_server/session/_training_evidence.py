"""The facts about a run's rounds that its verdict needs, in memory that does not grow with them."""

from collections.abc import Collection, Mapping
from typing import NamedTuple, Self

from msgspec import Struct
from msgspec.structs import replace

from comlad.rounds import LOCAL_PREFIX, MetricReport
from comlad_server.session._round_phases import ClosedRound

# An attacker can invent new names in every report, so only this many are kept for each device.
_MAX_NAMES = 64


class MetricEnds(NamedTuple):
    """A device's first, latest and extreme values of one metric.

    None stands for NaN or infinity. Checkpoints store the fields by position.
    """

    first_round: int
    first: float | None
    last_round: int
    last: float | None
    extremes: tuple[float, ...] = ()  # the lowest and the highest finite value before the last one

    @property
    def finite_values(self) -> list[float]:
        return [value for value in (self.first, self.last, *self.extremes) if value is not None]

    def after_report(self, round: int, value: float | None) -> "MetricEnds":
        earlier = self.finite_values
        extremes = (min(earlier), max(earlier)) if earlier else ()
        return MetricEnds(self.first_round, self.first, round, value, extremes)


class TrainingEvidence(Struct, frozen=True):
    """Every change returns a new object. The field names are keys in checkpoints.

    Attributes:
        first_change: The number of rounds in the model when its parameters first changed; None if
            they never have. Rolled-back rounds do not count.
        active: The devices that have sent an update that is not zero. Updates are examined only
            until there are more than f such devices.
        idle: The devices that have sent only zeros so far.
        metrics: The reported metrics, by device id and then by name.
    """

    first_change: int | None = None
    active: tuple[int, ...] = ()
    idle: tuple[int, ...] = ()
    metrics: Mapping[int, Mapping[str, MetricEnds]] = {}

    def has_honest_update(self, f: int) -> bool:
        """Return True if more devices than the f attackers have sent a nonzero update."""
        return len(self.active) > f

    def after_round(self, closed: ClosedRound, reports: Mapping[int, MetricReport], f: int) -> Self:
        """Add a closed round, and those of its reports that count for the verdict."""
        opened = closed.opened
        state = closed.state
        kept_rounds = state.round - state.discarded
        if closed.rolled_back:
            return self.after_rollback(kept_rounds)

        evidence = self
        accepted = opened.cohort.accepted
        if not evidence.has_honest_update(f):
            evidence = evidence.after_updates(accepted, opened.replies.nonzero)
        if evidence.first_change is None:
            has_changed = closed.outcome.update_norm > 0
            evidence = evidence.after_step(kept_rounds, changed_parameters=has_changed)
        if reports:
            evidence = evidence.after_reports(reports, trained=accepted)
        return evidence

    def after_updates(self, accepted: Collection[int], nonzero: Collection[int]) -> Self:
        """Add the devices whose updates a round has accepted, of which some were not zero."""
        active = {*self.active, *nonzero}
        idle = {*self.idle, *accepted} - active
        return replace(self, active=tuple(sorted(active)), idle=tuple(sorted(idle)))

    def after_step(self, rounds: int, *, changed_parameters: bool) -> Self:
        """Add the step that has produced a model with this many rounds."""
        first_change = self.first_change or (rounds if changed_parameters else None)
        return replace(self, first_change=first_change)

    def after_rollback(self, rounds: int) -> Self:
        """Forget the facts about discarded models. The restored model has this many rounds."""
        is_change_kept = self.first_change is not None and self.first_change <= rounds
        metrics = {
            device: {
                name: ends._replace(last_round=ends.first_round, last=ends.first, extremes=())
                for name, ends in by_name.items()
                if ends.first_round <= rounds
            }
            for device, by_name in self.metrics.items()
        }
        first_change = self.first_change if is_change_kept else None
        return replace(self, first_change=first_change, metrics=metrics)

    def after_reports(self, reports: Mapping[int, MetricReport], trained: Collection[int]) -> Self:
        """Add the devices' reports.

        Local metrics count only for the `trained` devices. The training of any other device, such
        as one that has dropped an update with NaN, has no effect on the model.
        """
        metrics = dict(self.metrics)
        for device, report in reports.items():
            by_name = dict(metrics.get(device, {}))
            values = {**report.metrics, **dict.fromkeys(report.not_finite)}
            for name, value in values.items():
                if name.startswith(LOCAL_PREFIX) and device not in trained:
                    continue
                if ends := by_name.get(name):
                    by_name[name] = ends.after_report(report.round, value)
                elif len(by_name) < _MAX_NAMES:
                    by_name[name] = MetricEnds(report.round, value, report.round, value)
            metrics[device] = by_name
        return replace(self, metrics=metrics)

    def by_metric(self, departed: Collection[int]) -> dict[str, list[MetricEnds]]:
        """The values of the remaining devices, in the order of their ids, by sorted name."""
        by_metric: dict[str, list[MetricEnds]] = {}
        for device in sorted(self.metrics.keys() - set(departed)):
            for name, ends in self.metrics[device].items():
                by_metric.setdefault(name, []).append(ends)
        return dict(sorted(by_metric.items()))
