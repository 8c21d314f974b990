"""Kill the server after its last round, between two of the steps with which it ends a run.

The other faults strike only while the server waits, but it writes most results without a pause. A
step is therefore any event in its log, and any flush to its disk. A file is flushed both before and
after it gets its final name.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from random import Random
from unittest.mock import patch

from simulator.faults import World
from simulator.machine import is_alive, now
from simulator.network import TIMEOUT_S

_SHARE_OF_SEEDS = 0.3
_MAX_STEPS = 18  # about the number of steps from the last round to the exit


def may_crash_after_last_round(seed: int) -> bool:
    return Random(f"has ending {seed}").random() < _SHARE_OF_SEEDS


@contextmanager
def crash_after_last_round(seed: int, world: World) -> Iterator[None]:
    """In some seeds, kill the server once, at a random step after the run's last round."""
    if not may_crash_after_last_round(seed):
        yield
        return

    rng = Random(f"ending {seed}")
    server = world.server
    steps_left = rng.randint(1, _MAX_STEPS)
    down_s = rng.choice([0.2, 3.0, 15.0])
    loses_power = rng.random() < 0.15

    def take_step(*_: object) -> None:
        nonlocal steps_left
        if not (is_alive() and server.process.is_current and world.oracles.has_closed_last_round):
            return
        steps_left -= 1
        if steps_left != 0:
            return
        files = sorted(path.name for path in server.directory.iterdir())
        world.log(f"kill the server after its last round, with the files {' '.join(files)}")
        world.oracles.progress.calm.disturb_until(now() + (TIMEOUT_S if loses_power else down_s))
        server.crash(down_s, loses_power=loses_power)

    with patch("os.fsync", take_step), patch.object(server, "after_event", take_step):
        yield
