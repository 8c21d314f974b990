"""Replace the running server's directory with a copy, and stop the server.

The server must write neither a checkpoint nor results there. For the other oracles this is a crash,
and the operator resumes the run from the copy.
"""

import asyncio
from random import Random

from simulator.faults import World

_SHARE_OF_SEEDS = 0.15
_RECOVERY_S = 10.0


async def replace_directory_sometimes(seed: int, world: World) -> None:
    """In some seeds, replace the directory shortly after an event of the server."""
    rng = Random(f"directories {seed}")
    if rng.random() >= _SHARE_OF_SEEDS:
        return
    await world.oracles.next_events(rng.randint(1, 8), timeout_s=70)
    await asyncio.sleep(rng.choice([0.002, 0.03, 0.3]) * rng.random())

    server = world.server
    is_running = server.process.is_alive and (server.directory / "rounds.jsonl").exists()
    if is_running and not world.oracles.has_closed_last_round:
        world.log("replace the server's directory with a copy")
        with world.oracles.progress.calm.disturbed():
            server.lose_directory()
            await asyncio.sleep(_RECOVERY_S)
