"""The reported influence is an estimate that attackers cannot avoid."""

from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
from support.parity import compare_engines
from support.samples import small
from support.summaries import session_summary

from comlad_cli.engines.inprocess.simulation import Simulation
from comlad_server.records.round_record import RoundRecord
from comlad_server.training.hooks import Entropy
from comlad_server.training.influence_sampling import InfluenceSampling
from comlad_server.training.round import RoundOutcome

ROUNDS = 200
# The rounds that the default schedule leaves out, counted from 0.
UNSCHEDULED = [round for round in range(20, ROUNDS) if (round + 1) % 10]


def run(attacked: list[int]) -> tuple[dict[str, Any], list[RoundRecord]]:
    """One device dominates the plain mean in these rounds, and is honest in the others."""
    attack = {"kind": "constant", "value": 1e9, "schedule": {"rounds": attacked}}
    prepared = small(
        f"rounds={ROUNDS}",
        "devices.byzantine=[0]",
        "step.learning_rate=1e-12",
        aggregator={"kind": "mean"},
        attack=attack,
        evaluation={"every": ROUNDS, "distances": 10},
    )
    simulation = Simulation(prepared)
    records = [simulation.record(simulation.run_round()) for _ in range(ROUNDS)]
    return session_summary(simulation.session), records


def exact_influence(attacked: list[int]) -> float:
    """The attacker has all influence in the attacked rounds, and about a fifth in the others."""
    share = len(attacked) / ROUNDS
    return share + (1 - share) / 5


def drawn_rounds(seed: int, entropy: Entropy | None, rounds: int = 200) -> list[int]:
    sampling = InfluenceSampling(10, rounds, seed, entropy)
    return [round for round in range(rounds) if sampling.weight(round)]


def test_an_attacker_cannot_hide_between_the_scheduled_rounds() -> None:
    sampled, records = run(UNSCHEDULED)

    estimate = sampled["site_table"][0]["influence"]
    # About 16 of the 162 attacked rounds are drawn, which gives a standard error of 0.04.
    assert estimate == pytest.approx(exact_influence(UNSCHEDULED), abs=0.09)
    assert sum(row["influence"] for row in sampled["site_table"]) == pytest.approx(1, abs=0.01)
    assert not any(record.replies and record.influence_sample for record in records)


def test_a_scheduled_round_does_not_stand_for_the_rounds_before_it() -> None:
    attacked = list(range(29, ROUNDS, 10))

    sampled, _ = run(attacked)

    expected = exact_influence(attacked)
    assert sampled["site_table"][0]["influence"] == pytest.approx(expected, abs=0.09)


@pytest.mark.parametrize("aggregator", ["trimmed-mean", "majority-vote"])
def test_the_seed_does_not_reveal_the_measured_columns(aggregator: str) -> None:
    prepared = small(
        "rounds=1",
        problem={"kind": "quadratic", "dimension": 40_000},
        estimator={"kind": "plain"},
        compressor=None,
        aggregator={"kind": aggregator},
    )

    def measure(secret: int) -> RoundOutcome:
        simulation = Simulation(prepared)
        simulation.session._sampling = InfluenceSampling(1, 1, seed=0, entropy=lambda _: secret)
        return simulation.run_round().outcome

    first = measure(secret=1)
    second = measure(secret=2)

    assert first.influences != second.influences
    assert first.influences == pytest.approx(second.influences, abs=0.03)
    # Audits, replays and the checks for broken devices use the other measurements.
    assert replace(first, influences={}) == replace(second, influences={})


def test_the_columns_of_one_round_do_not_reveal_those_of_the_next() -> None:
    sampling = InfluenceSampling(10, 100, seed=0, entropy=None)

    assert len({sampling.column_seed(round) for round in range(100)}) == 100


def test_a_drawn_round_gives_the_audits_no_distances() -> None:
    simulation = Simulation(small("rounds=40", evaluation={"distances": 3}))

    closed = [simulation.run_round() for _ in range(40)]

    drawn = [each.outcome for each in closed if each.opened.sample_weight]
    assert drawn
    assert all(outcome.influences and not outcome.distances for outcome in drawn)


def test_measuring_does_not_change_the_model() -> None:
    models = []
    for distances in (1, 3):
        simulation = Simulation(small("rounds=30", evaluation={"distances": distances}))
        for _ in range(30):
            simulation.run_round()
        models.append(simulation.session.state.model.tobytes())

    assert models[0] == models[1]


def test_a_drawn_round_without_a_step_records_no_sample() -> None:
    simulation = Simulation(small("rounds=60", evaluation={"distances": 2}))
    closed = simulation.run_round()
    while not closed.opened.sample_weight:
        simulation.record(closed)
        closed = simulation.run_round()

    skipped = closed._replace(outcome=RoundOutcome(skipped="too few replies"))

    assert simulation.record(skipped).influence_sample is None


def test_the_seed_does_not_reveal_the_rounds_of_a_server() -> None:
    assert drawn_rounds(seed=1, entropy=None) == drawn_rounds(seed=1, entropy=None)
    assert drawn_rounds(seed=1, entropy=None) != drawn_rounds(seed=2, entropy=None)
    assert drawn_rounds(seed=1, entropy=lambda _: 5) == drawn_rounds(seed=2, entropy=lambda _: 5)
    assert drawn_rounds(seed=1, entropy=lambda _: 5) != drawn_rounds(seed=1, entropy=lambda _: 6)


@pytest.mark.parametrize(
    ("distances", "rounds", "interval"),
    [(3, 100, 3), (100, 100, 10), (1000, 2000, 100), (50, 2000, 50)],
)
def test_a_sparse_schedule_leaves_enough_draws(distances: int, rounds: int, interval: int) -> None:
    sampling = InfluenceSampling(distances, rounds, seed=0, entropy=None)

    assert {sampling.weight(round) for round in range(rounds)} == {0, interval}


def test_a_draw_tells_nothing_about_the_next_round() -> None:
    drawn = drawn_rounds(seed=0, entropy=None, rounds=20_000)

    repeated = sum(later == earlier + 1 for earlier, later in pairwise(drawn))
    # The standard deviations of these binomial counts are 42 and 13.
    assert len(drawn) == pytest.approx(2000, abs=130)
    assert repeated == pytest.approx(200, abs=40)


def test_a_server_draws_other_rounds_but_agrees_on_everything_else(tmp_path: Path) -> None:
    prepared = small("rounds=60", evaluation={"every": 60, "distances": 3})

    compare_engines(prepared, tmp_path, per_process=5)

    def drawn(engine: str) -> list[bool]:
        lines = (tmp_path / engine / "rounds.jsonl").read_text("utf-8").splitlines()
        return ["influence_sample" in line for line in lines]

    # Both engines draw from 26 rounds, and would agree with a probability of (5/9)^26 < 10^-6.
    assert drawn("networked") != drawn("simulated")
