"""The share of their time that devices spend computing, as they report it themselves."""

from collections.abc import Iterable
from statistics import median
from typing import NamedTuple


class Utilization(NamedTuple):
    """The time that a device has spent on updates and evaluations, within some elapsed time."""

    computing_s: float = 0.0
    elapsed_s: float = 0.0

    @property
    def share(self) -> float | None:
        """A number from 0 to 1; None if no time has elapsed."""
        return self.computing_s / self.elapsed_s if self.elapsed_s else None

    def plus(self, other: "Utilization") -> "Utilization":
        return Utilization(self.computing_s + other.computing_s, self.elapsed_s + other.elapsed_s)


def median_share(utilizations: Iterable[Utilization]) -> float | None:
    """The share of a typical device, which a minority cannot distort; None without reports."""
    shares = [each.share for each in utilizations if each.share is not None]
    return median(shares) if shares else None
