"""The facts that decide whether a run has failed.

Up to f devices may lie. A bad finding therefore needs 2f + 1 devices, or all but f if there are
fewer. Attackers can then neither veto the honest devices, nor team up with one unusual device
against the others.
"""

from collections.abc import Collection, Sequence

from msgspec import Struct

from comlad.errors import RoundError
from comlad.rounds import SITE_PREFIX, Devices
from comlad_server.records import Metrics, SkippedRounds
from comlad_server.session._training_evidence import MetricEnds, TrainingEvidence


class RunFacts(Struct, frozen=True, kw_only=True):
    """Everything on which the exit status depends.

    Attributes:
        devices: The [devices] table.
        rounds: The number of closed rounds.
        evidence: The facts about the updates, the steps and the devices' metrics.
        final: The server's metrics of the final model.
        is_complete: Whether the run has closed all its rounds, or has stopped early by design.
        failure: The error that has ended the run, if any.
        is_resumable: Whether the run can continue after that error.
        skipped: The skipped rounds; None if there are none.
        departed: The banned and retired devices, whose metrics do not count.
        is_model_finite: Whether all parameters of the final model are finite.
    """

    devices: Devices
    rounds: int
    evidence: TrainingEvidence
    final: Metrics
    is_complete: bool = True
    failure: RoundError | None = None
    is_resumable: bool = True
    skipped: SkippedRounds | None = None
    departed: Collection[int] = ()
    is_model_finite: bool = True

    def reported_metrics(self) -> dict[str, list[MetricEnds]]:
        """The devices' values of each site metric that has more than f reporters."""
        f = self.devices.tolerated
        return {
            SITE_PREFIX + name: _most_recent(values, f)
            for name, values in self.evidence.by_metric(self.departed).items()
            if len(values) > f
        }

    def finiteness(self) -> dict[str, bool]:
        """Map the name of each metric to whether its final value is finite."""
        finiteness = {name: value is not None for name, value in self.final.items()}
        from_round = min(self.rounds, 1)  # training may well begin with an infinite loss
        for name, values in self.reported_metrics().items():
            finiteness[name] = not is_mostly_not_finite(
                values, self.devices, self.departed, from_round=from_round
            )
        return finiteness


def needed_witnesses(device_count: int, f: int) -> int:
    """The number of devices, out of `device_count`, that must agree on a bad finding."""
    return max(min(2 * f + 1, device_count - f), f + 1)


def is_mostly_not_finite(
    values: Collection[MetricEnds], devices: Devices, departed: Collection[int], *, from_round: int
) -> bool:
    """Return True if enough devices, and a majority of the reporters, end with NaN or infinity."""
    not_finite = sum(ends.last is None and ends.last_round >= from_round for ends in values)
    finite = sum(ends.last is not None for ends in values)
    remaining_count = len(set(devices.members).difference(departed))
    needed = needed_witnesses(remaining_count, devices.tolerated)
    return not_finite >= needed and not_finite > finite


def _most_recent(values: Sequence[MetricEnds], f: int) -> list[MetricEnds]:
    """Drop the devices that stopped reporting early, but keep enough for an honest majority."""
    newest_first = sorted((ends.last_round for ends in values), reverse=True)
    oldest_kept = newest_first[: 2 * f + 1][-1]
    return [ends for ends in values if ends.last_round >= oldest_kept]
