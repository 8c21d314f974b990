"""A script that counts the uses of each batch in its weights. Its arguments are:

- The source of the batches: "loader" or "counter" in `state`, or "spent" in `never_undo`.
- "renew": create the loader's iterator again when the state is restored.
- "nan", "skip" or "raise": fail in this way on batch 2.
- "kill:N", "wait:N": do so once, in round N. Waiting ends when the file "continue" exists.

It appends the batch and the noise of each update to the file "updates".
"""

import os
import signal
import sys
import time
from pathlib import Path
from typing import Any, Self

import numpy as np

import comlad

BATCHES = 12
BAD_BATCH = 2


class _Batches:
    def __init__(self, start: int) -> None:
        self._num_yielded = start

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> int:
        self._num_yielded += 1
        return self._num_yielded - 1


class Loader:
    """Applies a restored position to its next iterator, as `StatefulDataLoader` does."""

    def __init__(self) -> None:
        self._iterator: _Batches | None = None
        self._start = 0

    def __iter__(self) -> _Batches:
        self._iterator = _Batches(self._start)
        self._start = 0
        return self._iterator

    def state_dict(self) -> dict[str, int]:
        return {"position": self._iterator._num_yielded if self._iterator else self._start}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self._iterator = None
        self._start = state["position"]


def happens_once(fault: str, round: int) -> bool:
    marker = Path(f"{fault}-{round}")
    if f"{fault}:{round}" not in sys.argv or marker.exists():
        return False
    marker.touch()
    return True


def main() -> None:
    model = {"uses": np.zeros(BATCHES)}
    loader = Loader()
    batches = iter(loader)
    state: dict[str, Any] = {"loader": loader}
    spent: dict[str, Any] = {"noise": np.random.default_rng(0)}
    counters = spent if "spent" in sys.argv else state
    if "loader" not in sys.argv:
        counters["position"] = 0

    with comlad.join(model, state=state, never_undo=spent) as run:
        for round in run:
            if "renew" in sys.argv and round.restored:
                batches = iter(loader)
            if happens_once("kill", round.number):
                os.kill(os.getpid(), signal.SIGKILL)
            if happens_once("wait", round.number):
                while not Path("continue").exists():
                    time.sleep(0.01)

            if "loader" in sys.argv:
                batch = next(batches)
            else:
                batch = counters["position"]
                counters["position"] += 1
            if batch == BAD_BATCH and "raise" in sys.argv:
                raise ValueError("the batch is corrupt")
            if batch == BAD_BATCH and "skip" in sys.argv:
                round.skip()
                continue

            model["uses"][batch] += np.nan if batch == BAD_BATCH and "nan" in sys.argv else 1
            with Path("updates").open("a", encoding="utf-8") as file:
                print(batch, spent["noise"].random(), file=file)
            round.send(samples=1)


if __name__ == "__main__":
    main()
