"""The log of the rollback history behaves like a list with a limit on its bytes."""

from typing import Any

import numpy as np
from numpy.random import Generator
from support.samples import fresh_rng

from comlad_server.audit.array_log import ArrayLog, Arrays


def random_entry(rng: Generator) -> Arrays:
    """Arrays with irregular sizes, which may be empty or not contiguous."""
    return {
        f"array {number}": rng.integers(100, size=rng.integers(4, size=2).tolist()).astype(dtype).T
        for number, dtype in enumerate(rng.choice(["u1", "f4", ">f8"], size=rng.integers(3)))
    }


def plain(entry: Arrays) -> dict[str, Any]:
    return {name: (array.dtype, array.shape, array.tolist()) for name, array in entry.items()}


def contents(log: ArrayLog) -> list[dict[str, Any]]:
    return [plain(log[index]) for index in range(len(log))]


def size_of(entry: Arrays) -> int:
    log = ArrayLog(10**6)
    log.append(entry)
    return log.data.nbytes


def test_keeps_its_entries_and_its_views_through_rollbacks_and_restarts() -> None:
    rng = fresh_rng()
    max_bytes = 400
    log = ArrayLog(max_bytes)
    entries: list[Arrays] = []
    views = []

    for event in rng.choice(["append", "truncate", "restart"], size=150, p=[0.7, 0.2, 0.1]):
        if event == "append":
            entry = random_entry(rng)
            fits = log.data.nbytes + size_of(entry) <= max_bytes
            assert log.append(entry) is fits
            if fits:
                entries.append(entry)
        elif event == "truncate":
            count = int(rng.integers(len(entries) + 1))
            log.truncate(count)
            del entries[count:]
        else:
            log = ArrayLog(max_bytes, log.data)

        assert contents(log) == list(map(plain, entries))
        views.append((log.data, log.data.tobytes()))
        buffer: Any = log.data.base
        assert buffer.nbytes <= max_bytes

    assert all(view.tobytes() == saved for view, saved in views)


def test_fills_its_memory_to_the_last_byte() -> None:
    entry = {"model": np.arange(3.0)}
    log = ArrayLog(2 * size_of(entry))

    assert [log.append(entry) for _ in range(3)] == [True, True, False]


def test_a_restored_model_does_not_share_the_memory_of_the_log() -> None:
    log = ArrayLog(1000)
    log.append({"model": np.zeros(3)})

    log[0]["model"][:] = 1

    assert not log[0]["model"].any()
