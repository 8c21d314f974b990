"""Count the checks and the excuses of seeds, so that a passing seed cannot hide an empty test."""

from collections import Counter
from dataclasses import dataclass, field

from simulator.limits import Excuse

_MAX_EXAMPLES = 3


@dataclass
class Coverage:
    """The checks of one seed.

    Attributes:
        rounds: The rounds that have closed, including repeated ones.
        calm_rounds: The calm rounds that have passed all progress checks without an excuse.
        has_default_waiting: The experiment sets no key about waiting.
    """

    rounds: int = 0
    calm_rounds: int = 0
    has_time_bound: bool = False
    has_default_waiting: bool = False
    excuses: set[Excuse] = field(default_factory=set)


@dataclass
class Statistics:
    """The sum of the `Coverage` of many seeds."""

    counts: Counter[str] = field(default_factory=Counter)
    excused_seeds: dict[Excuse, list[int]] = field(default_factory=dict)
    default_counts: Counter[Excuse] = field(default_factory=Counter)  # with default waiting

    def add(self, seed: int, coverage: Coverage) -> None:
        self.counts.update(
            seeds=1,
            rounds=coverage.rounds,
            calm_rounds=coverage.calm_rounds,
            timed_seeds=int(coverage.has_time_bound),
            calm_seeds=int(coverage.calm_rounds > 0),
            excused_seeds=int(bool(coverage.excuses)),
        )
        for excuse in coverage.excuses:
            self.excused_seeds.setdefault(excuse, []).append(seed)
        if coverage.has_default_waiting:
            self.default_counts.update(coverage.excuses)

    def report(self) -> str:
        counts = self.counts
        lines = [
            f"rounds checked for safety and the time bound: {counts['rounds']}",
            f"calm rounds checked for progress: {counts['calm_rounds']}",
            f"seeds checked for the time bound: {self._share('timed_seeds')}",
            f"seeds checked for progress in calm rounds: {self._share('calm_seeds')}",
            f"seeds with an excuse: {self._share('excused_seeds')}",
        ]
        if self.excused_seeds:
            lines.append(" seeds  with default waiting  excuse")
        for excuse, seeds in sorted(self.excused_seeds.items()):
            examples = ", ".join(map(str, seeds[:_MAX_EXAMPLES]))
            text = f"{excuse.outcome}: {excuse.reason} (such as {examples})"
            lines.append(f"{len(seeds):6}  {self.default_counts[excuse]:20}  {text}")
        return "\n".join(lines)

    def _share(self, name: str) -> str:
        return f"{self.counts[name]} ({self.counts[name] / self.counts['seeds']:.1%})"
