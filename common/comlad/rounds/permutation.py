"""Draw the task indices and the permutation p_t of a round, which depend only on the seed and t."""

from functools import partial
from typing import NamedTuple

import numpy as np
from numpy.random import Generator
from numpy.typing import NDArray

from comlad.algorithms.coding import draw_round
from comlad.algorithms.compression import mask_scope
from comlad.rng import RandomStream, server_generator
from comlad.rounds.stages.method import DeviceMethod

_Indices = NDArray[np.intp]


class PlanDraws(NamedTuple):
    """The first random draws of a round's plan."""

    tasks: _Indices  # shape (N,)
    permutation: _Indices  # shape (N,)
    plan_id: int
    rng: Generator  # continues with the mask keys


def draw_plan(method: DeviceMethod, seed: int, round: int) -> PlanDraws:
    """Make the first draws of a round. An attacker that knows the seed can repeat them."""
    rng = server_generator(seed, RandomStream.PLAN, round)
    first_rng = partial(server_generator, seed, RandomStream.PLAN, 0)

    # The order of the draws is part of the result.
    tasks, permutation = draw_round(method.coding, method.device_count, round, rng, first_rng)
    plan_id = int(rng.integers(2**32))
    return PlanDraws(tasks, permutation, plan_id, rng)


def draw_tasks(method: DeviceMethod, seed: int, round: int) -> tuple[_Indices, _Indices]:
    """Draw a round's tasks and permutation exactly as the server does; both have shape (N,)."""
    draws = draw_plan(method, seed, round)
    return draws.tasks, draws.permutation


def draw_device_mask_keys(method: DeviceMethod, seed: int, round: int) -> tuple[bytes, ...]:
    """Draw the mask keys of all N devices exactly as the server does; empty if they have none."""
    if mask_scope(method.compressor) != "device":
        return ()
    draws = draw_plan(method, seed, round)
    return method.draw_device_mask_keys(draws.rng)
