import re
from typing import Any

import numpy as np
import pytest
from support.expected_errors import raises
from support.samples import small

from comlad.errors import ConfigError
from comlad.problems import Data, Objective
from comlad.rounds.device_settings import Devices, draw_participants
from comlad.rounds.roles import byzantine_devices, process_groups
from comlad.rounds.stages.task_batch import Sampling


class TestDevices:
    def test_tolerate_as_many_as_are_byzantine_by_default(self) -> None:
        assert Devices(10, 3).tolerated == 3
        assert Devices(10, (1, 7)).tolerated == 2
        assert Devices(10, 3, tolerate=0).tolerated == 0

    def test_can_be_two_thousand_million(self) -> None:
        assert Devices(2**31 - 1, (5, 2**31 - 2)).byzantine_count == 2

    @pytest.mark.parametrize(
        ("parameters", "key"),
        [
            ({"count": 0}, "count"),
            ({"count": -5}, "count"),
            ({"count": 2**31}, "count"),
            ({"count": 10, "byzantine": 5}, "byzantine"),
            ({"count": 10, "byzantine": -1}, "byzantine"),
            ({"count": 3, "byzantine": (0, 1)}, "byzantine"),
            ({"count": 9, "byzantine": (9,)}, "byzantine"),
            ({"count": 9, "byzantine": (-1,)}, "byzantine"),
            ({"count": 9, "byzantine": (1, 1)}, "byzantine"),
            ({"count": 9, "byzantine": (1,), "redraw": True}, "byzantine"),
            ({"count": 10, "tolerate": 5}, "tolerate"),
            ({"count": 10, "tolerate": -1}, "tolerate"),
            ({"count": 10, "deadline_s": 0.0}, "deadline_s"),
            ({"count": 10, "deadline_s": float("nan")}, "deadline_s"),
            ({"count": 10, "deadline_s": float("inf")}, "deadline_s"),
            ({"count": 10, "quorum": 0}, "quorum"),
            ({"count": 10, "quorum": 11}, "quorum"),
            ({"count": 10, "per_round": 0}, "per_round"),
            ({"count": 10, "per_round": 11}, "per_round"),
            ({"count": 10, "per_round": 4, "quorum": 5}, "quorum"),
        ],
    )
    def test_refuse_impossible_numbers(self, parameters: dict[str, Any], key: str) -> None:
        with pytest.raises(ConfigError) as caught:
            Devices(**parameters)

        assert caught.value.key == key


class TestParticipants:
    def test_are_all_by_default(self) -> None:
        assert Devices(10, 3).participants == 10
        assert Devices(10, 3).tolerated_per_round == 3
        assert draw_participants(Devices(10, 3), seed=0, round=0) is None

    def test_are_others_in_every_round_and_all_equally_often(self) -> None:
        devices = Devices(20, per_round=5)
        drawn = [draw_participants(devices, seed=1, round=round) for round in range(2000)]
        ids = [device for participants in drawn for device in participants or ()]

        assert all(participants == tuple(sorted(set(participants or ()))) for participants in drawn)
        assert len(ids) == 5 * 2000
        assert np.bincount(ids, minlength=20).min() > 400  # of 500 expected; deviation 19

    def test_are_drawn_among_those_connected_whoever_else_is_away(self) -> None:
        devices = Devices(10, per_round=4)
        everyone = draw_participants(devices, seed=3, round=8)
        assert everyone is not None
        away = next(device for device in range(10) if device not in everyone)

        assert draw_participants(devices, 3, 8, set(range(10)) - {away}) == everyone
        instead = draw_participants(devices, 3, 8, set(range(10)) - {everyone[0]})
        assert instead is not None
        assert set(everyone[1:]) < set(instead)
        assert draw_participants(devices, 3, 8, {2, 5}) == (2, 5)

    @pytest.mark.parametrize(
        ("count", "byzantine", "per_round", "expected"),
        [
            (100, 3, 20, 3),  # all of them once in 142 rounds
            (1000, 100, 50, 17),
            (100, 30, 20, 9),  # less than half, which does not always suffice
            (100, 0, 1, 0),
            (100_000, 30_000, 1000, 370),  # of too many sums to compute the tail anew for each f
        ],
    )
    def test_expect_byzantine_devices_that_are_likely_drawn(
        self, count: int, byzantine: int, per_round: int, expected: int
    ) -> None:
        assert Devices(count, byzantine, per_round=per_round).tolerated_per_round == expected

    @pytest.mark.parametrize(
        ("devices", "numbers"),
        [
            (Devices(10, 3), []),
            (Devices(100, per_round=20), ["20", "100"]),
            (Devices(100, 3, per_round=20), ["20", "100", "3"]),
            # `test_draws.py` checks the limit of 519 absent devices.
            (
                Devices(1000, 100, per_round=50),
                ["50", "1000", "17", "3,483,830", "519"],
            ),
        ],
    )
    def test_are_described(self, devices: Devices, numbers: list[str]) -> None:
        assert re.findall(r"\d[\d,]*", devices.describe_participants() or "") == numbers

    def test_probability_of_more_is_that_of_a_draw(self) -> None:
        devices = Devices(100, 3, per_round=20)

        # All three attackers are drawn with probability (20 * 19 * 18) / (100 * 99 * 98).
        assert devices.probability_of_more_attackers(2) == pytest.approx(1 / 141.84, rel=1e-4)
        assert devices.probability_of_more_attackers(3) == 0
        assert devices.probability_of_more_attackers(-1) == 1


class TestByzantineDevices:
    def test_are_drawn_from_the_seed(self) -> None:
        drawn = {byzantine_devices(Devices(100, 30), seed) for seed in range(10)}

        assert len(drawn) == 10
        assert all(len(ids) == 30 and ids <= set(range(100)) for ids in drawn)

    def test_are_the_listed_ids(self) -> None:
        assert byzantine_devices(Devices(10, (4, 2)), seed=0, round=7) == {2, 4}

    @pytest.mark.parametrize(("redraw", "different"), [(False, 1), (True, 10)])
    def test_change_between_rounds_only_if_redrawn(self, redraw: bool, different: int) -> None:
        devices = Devices(100, 30, redraw=redraw)

        drawn = {byzantine_devices(devices, 0, round) for round in range(10)}

        assert len(drawn) == different
        assert {len(ids) for ids in drawn} == {30}

    def test_include_every_device_at_some_time_if_redrawn(self) -> None:
        devices = Devices(10, 3, redraw=True)

        drawn = frozenset.union(*(byzantine_devices(devices, 0, round) for round in range(50)))

        assert drawn == set(range(10))


class TestProcessGroups:
    def test_give_each_device_a_process_by_default(self) -> None:
        assert process_groups(Devices(5, (1, 3)), 0, 1) == (((0,), (2,), (4,)), ((1,), (3,)))

    def test_keep_honest_and_byzantine_devices_apart(self) -> None:
        honest, byzantine = process_groups(Devices(9, (1, 3)), 0, 3)

        assert honest == ((0, 2, 4), (5, 6, 7), (8,))
        assert byzantine == ((1, 3),)

    def test_run_the_byzantine_program_everywhere_if_byzantine_devices_are_redrawn(self) -> None:
        honest, byzantine = process_groups(Devices(5, 2, redraw=True), 0, 2)

        assert honest == ()
        assert byzantine == ((0, 1), (2, 3), (4,))

    def test_run_the_honest_program_everywhere_without_byzantine_devices(self) -> None:
        assert process_groups(Devices(3, 0, redraw=True), 0, 5) == (((0, 1, 2),), ())

    @pytest.mark.parametrize("per_process", [1, 3, 50, 1000])
    def test_host_every_device_once(self, per_process: int) -> None:
        honest, byzantine = process_groups(Devices(100, 30), 0, per_process)

        hosted = [device for group in (*honest, *byzantine) for device in group]
        assert sorted(hosted) == list(range(100))
        assert {device for group in byzantine for device in group} == byzantine_devices(
            Devices(100, 30), 0
        )


class TestSampling:
    @staticmethod
    def objective(*sizes: int) -> Objective:
        """Subsets of these sizes."""
        prepared = small(problem={"kind": "least-squares", "samples": 20, "dimension": 30})
        train = {**prepared.data.train, "sizes": np.array(sizes)}
        return prepared.experiment.problem.objective(Data(train))

    @pytest.mark.parametrize(("batch", "share"), [(None, 1.0), (1, 0.25), (3, 0.65), (20, 1.0)])
    def test_draws_at_most_all_samples_of_a_subset(self, batch: int | None, share: float) -> None:
        assert Sampling(batch).batch_fraction(self.objective(2, 2, 4, 6, 6)) == share

    def test_refuses_a_batch_of_an_empty_subset(self) -> None:
        with raises("conflict", "batch_size"):
            Sampling(3).batch_fraction(self.objective(8, 0, 4, 4, 4))
