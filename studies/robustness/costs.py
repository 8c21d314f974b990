"""Print the history filter's CPU time and memory, relative to ARC, NNM and the trimmed mean."""

import time
import tracemalloc

import numpy as np
from threadpoolctl import threadpool_limits

from comlad.algorithms.aggregation import (
    Aggregation,
    Context,
    Rows,
    states_from_arrays,
    states_to_arrays,
)
from comlad.experiment.defense import trimming_aggregator

# The number of devices, of parameters, and of timed rounds.
SIZES = [
    (10, 1_000_000, 31),
    (10, 20_000_000, 5),
    (100, 200_000, 5),
    (1000, 20_000, 3),
    (2000, 650, 1),
]


class Server:
    """Aggregates in blocks, and keeps the states, as the server does for a large model."""

    def __init__(self, table: dict, replies: list[np.ndarray]) -> None:
        self._aggregation = Aggregation.from_table(table)
        self._replies = replies
        self._saved = {}

    def aggregate(self) -> None:
        n = len(self._replies)
        states = states_from_arrays(self._saved)
        context = Context(3 * n // 10, np.random.default_rng(0), tuple(range(n)), states=states)
        out = np.empty_like(self._replies[0])
        rows = Rows([(None, reply) for reply in self._replies], len(out), out.dtype)
        _, states = self._aggregation.aggregate_lazy_rows(rows, context, out)
        self._saved = states_to_arrays(states)

    def cpu_seconds(self) -> float:
        start = time.process_time()
        self.aggregate()
        return time.process_time() - start

    def peak_bytes(self) -> int:
        """The peak of two rounds, so that it includes the states. The replies do not count."""
        tracemalloc.start()
        self.aggregate()
        self.aggregate()
        _, peak = tracemalloc.get_traced_memory()
        tracemalloc.stop()
        return peak


def main() -> None:
    threadpool_limits(1)
    rng = np.random.default_rng(0)
    print("| Devices | Parameters | Trimming | Filter | Ratio | Trimming | Filter |")
    print("|--:|--:|--:|--:|--:|--:|--:|")
    for devices, parameters, rounds in SIZES:
        replies = list(rng.standard_normal((devices, parameters), np.float32))
        servers = [
            Server(trimming_aggregator(trains_locally=True), replies),
            Server({"kind": "history-filter", "before": [{"kind": "arc"}]}, replies),
        ]

        peaks = [f"{server.peak_bytes() / 1e6:.1f} MB" for server in servers]
        trials = [[server.cpu_seconds() for server in servers] for _ in range(rounds)]
        seconds = np.median(trials, axis=0)

        times = [f"{1000 * each:,.0f} ms" for each in seconds]
        ratio = f"{seconds[1] / seconds[0]:.2f}×"
        cells = [f"{devices:,}", f"{parameters:,}", *times, ratio, *peaks]
        print("|", " | ".join(cells), "|", flush=True)


if __name__ == "__main__":
    main()
