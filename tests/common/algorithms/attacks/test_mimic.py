from dataclasses import replace

import numpy as np
import pytest
from numpy.typing import NDArray
from support.attack_samples import view_of
from support.samples import fresh_rng

from comlad.algorithms.attacks._hiding import Mimic
from comlad.algorithms.estimators import StateVectors

Vector = NDArray[np.float64]


def vectors_of(rounds: int, width: int = 12) -> list[Vector]:
    """Nine honest vectors in each round, which vary most along the first coordinate."""
    scales = np.array([5.0] + [1.0] * (width - 1))
    return [fresh_rng(seed).normal(2, 1, (9, width)) * scales for seed in range(rounds)]


def run(attack: Mimic, rounds: list[Vector]) -> list[tuple[Vector, StateVectors]]:
    """The message and the new state of each round."""
    state: StateVectors = {}
    result = []
    for round, rows in enumerate(rounds):
        view = replace(view_of(rows, round=round), state=state)
        state = attack.next_state(view)
        result.append((attack(view), state))
    return result


def with_plain_loops(warmup: int, rounds: list[Vector]) -> list[Vector]:
    """The messages, computed with a loop for every sum."""
    sent = []
    for t, rows in enumerate(rounds):
        mean_now = sum(rows) / len(rows)
        if t == 0:
            mean = mean_now
            z = max((row - mean for row in rows), key=lambda a: float(a @ a))
        elif t < warmup:
            mean = t / (t + 1) * mean + mean_now / (t + 1)
        if t < warmup:
            step = sum((row - mean) * ((row - mean) @ z) for row in rows)
            z = t / (t + 1) * z + step / np.linalg.norm(step) / (t + 1)
            z = z / np.linalg.norm(z)
        sent.append(max(rows, key=lambda row: float(row @ z)))
    return sent


@pytest.mark.parametrize("warmup", [1, 4, 100])
def test_messages_agree_with_plain_loops(warmup: int) -> None:
    rounds = vectors_of(12)

    sent = [vector.tolist() for vector, _ in run(Mimic(warmup), rounds)]

    assert sent == [vector.tolist() for vector in with_plain_loops(warmup, rounds)]


def test_the_direction_converges_to_that_of_the_largest_variance() -> None:
    *_, (_, state) = run(Mimic(), vectors_of(40))

    direction = np.abs(state["direction"])
    assert direction[0] > 0.99
    assert np.sqrt((direction**2).sum()) == pytest.approx(1)


def test_the_direction_stays_after_the_warmup() -> None:
    directions = [state["direction"].tobytes() for _, state in run(Mimic(3), vectors_of(6))]

    assert len(set(directions)) == 3
    assert directions[2:] == [directions[2]] * 4


def test_the_devices_of_a_process_share_one_state() -> None:
    first = view_of(vectors_of(1)[0])
    state = Mimic().next_state(first)

    others = [Mimic().next_state(replace(first, device=device)) for device in range(3)]

    assert all(other is state for other in others)
