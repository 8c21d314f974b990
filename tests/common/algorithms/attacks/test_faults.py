import struct
from dataclasses import replace

import numpy as np
import pytest
from numpy.typing import NDArray
from support.attack_samples import regression_view, view_of
from support.samples import fresh_rng

from comlad.algorithms.attacks._faults import BitFlip, Crash, Replay, Straggler
from comlad.algorithms.estimators import StateVectors

ROWS = np.array([[1.0, 10], [2, 20], [6, 60]])


def test_a_crashed_device_sends_nothing_from_that_round_on() -> None:
    before = regression_view(round=4)

    message = Crash(since=5)(before)

    assert message is not None
    assert message.tobytes() == before.honest.tobytes()
    assert [Crash(since=5)(regression_view(round=round)) for round in (5, 6, 100)] == [None] * 3


def run(attack: Straggler | Replay, tasks: dict[int, int]) -> list[list[float]]:
    """The messages of a device with these tasks, by round. The model of round t is (t, t)."""
    state: StateVectors = {}
    sent = []
    for round, task in tasks.items():
        model = np.full(2, float(round))
        view = replace(view_of(ROWS, task, model=model, round=round), state=state)
        sent.append(attack(view).tolist())
        state = attack.next_state(view)
    return sent


def gradient(task: int, round: int) -> list[float]:
    """The gradient of a task at the model of a round."""
    vector: list[float] = (ROWS[task] + round).tolist()
    return vector


def test_a_straggler_uses_an_old_model() -> None:
    sent = run(Straggler(2), {0: 0, 1: 1, 2: 2, 3: 0})

    assert sent == [gradient(0, 0), gradient(1, 1), gradient(2, 0), gradient(0, 1)]


def test_a_replay_repeats_an_old_message() -> None:
    sent = run(Replay(2), {0: 0, 1: 1, 2: 2, 3: 0})

    assert sent == [gradient(0, 0), gradient(1, 1), gradient(0, 0), gradient(1, 1)]


@pytest.mark.parametrize("attack", [Straggler(1), Replay(1)])
def test_a_device_that_missed_the_old_round_is_honest(attack: Straggler | Replay) -> None:
    sent = run(attack, {4: 0, 6: 1})

    assert sent[1] == gradient(1, 6)


def test_a_replay_stores_a_copy() -> None:
    """A row of the matrix of all devices would keep the whole matrix in memory."""
    view = replace(view_of(ROWS), honest=np.ones((100, 2))[3])

    (kept,) = Replay().next_state(view).values()

    assert kept.base is None


def word(number: float) -> int:
    return int(struct.unpack("<Q", struct.pack("<d", number))[0])


class TestBitFlip:
    def test_of_all_signs_negates_the_vector(self) -> None:
        view = view_of([[1.5, -2.0, 0.0, 1e300], [1, 1, 1, 1]])

        assert BitFlip()(view).tolist() == [-1.5, 2.0, -0.0, -1e300]

    def test_of_any_bit_changes_one_bit_of_each_number(self) -> None:
        own = fresh_rng().normal(0, 1, 200)

        vector = BitFlip("any")(view_of([own, own]))

        flipped = [word(a) ^ word(b) for a, b in zip(own, vector, strict=True)]
        assert all(bits.bit_count() == 1 for bits in flipped)
        assert len({bits.bit_length() for bits in flipped}) > 50

    def test_changes_coordinates_at_its_rate(self) -> None:
        own: NDArray[np.float64] = np.ones(20_000)

        vector = BitFlip(rate=0.3)(view_of([own, own]))

        assert set(vector.tolist()) == {-1.0, 1.0}
        assert (vector < 0).mean() == pytest.approx(0.3, abs=6 * (0.21 / 20_000) ** 0.5)
