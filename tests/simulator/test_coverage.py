"""The statistics that `make simulate` prints."""

from simulator.coverage import Coverage, Statistics
from simulator.limits import Excuse, Outcome, Reason


def test_counts_the_checked_and_the_excused_seeds() -> None:
    hang = Excuse(Outcome.HANG, Reason.HIGH_QUORUM)
    statistics = Statistics()

    statistics.add(7, Coverage(rounds=6, calm_rounds=3, has_time_bound=True))
    statistics.add(8, Coverage(rounds=1, has_time_bound=True, excuses={hang}))

    assert statistics.report().splitlines() == [
        "rounds checked for safety and the time bound: 7",
        "calm rounds checked for progress: 3",
        "seeds checked for the time bound: 2 (100.0%)",
        "seeds checked for progress in calm rounds: 1 (50.0%)",
        "seeds with an excuse: 1 (50.0%)",
        " seeds  with default waiting  excuse",
        "     1                     0  the run hangs: quorum needs an attacker (such as 8)",
    ]
