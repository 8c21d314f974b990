"""Print each candidate's CPU time relative to the first, and its memory beyond the replies."""

import time
import tracemalloc

import numpy as np
from settings import CANDIDATES
from threadpoolctl import threadpool_limits

from comlad.algorithms.aggregation import Aggregation, Context, Rows

REPETITIONS = 3


def aggregate(name: str, replies: list[np.ndarray]) -> None:
    """Aggregate as the server does for a large model: in blocks, if the components allow it."""
    aggregation = Aggregation.from_table(CANDIDATES[name]["aggregator"])
    context = Context(3 * len(replies) // 10, np.random.default_rng(0))
    out = np.empty_like(replies[0])
    if aggregation.accepts_lazy_rows:
        rows = Rows([(None, reply) for reply in replies], len(out), out.dtype)
        aggregation.aggregate_lazy_rows(rows, context, out)
    else:
        out[:] = aggregation(np.stack(replies), context)


def cpu_seconds(name: str, replies: list[np.ndarray]) -> float:
    start = time.process_time()
    aggregate(name, replies)
    return time.process_time() - start


def peak_models(name: str, replies: list[np.ndarray]) -> float:
    tracemalloc.start()
    aggregate(name, replies)
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    return peak / replies[0].nbytes


def main() -> None:
    threadpool_limits(1)
    rng = np.random.default_rng(0)
    for devices, parameters in [(10, 20_000_000), (1000, 20_000)]:
        replies = list(rng.standard_normal((devices, parameters), np.float32))
        trials = [[cpu_seconds(name, replies) for name in CANDIDATES] for _ in range(REPETITIONS)]
        seconds = np.median(trials, axis=0)

        print(f"{devices:,} devices, {parameters:,} parameters")
        for name, ratio in zip(CANDIDATES, seconds / seconds[0], strict=True):
            print(f"  {name}: {ratio:.1f}× the time, {peak_models(name, replies):.1f} models")


if __name__ == "__main__":
    main()
