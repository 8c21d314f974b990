"""The memory of a server over many rounds, with checkpoints, metrics and the table of devices."""

from typing import Any

import pytest

from benchmarks.harness import WatchedServer, run
from comlad_server.records.events.base import Event

_TABLES: dict[str, Any] = {
    "name": "soak",
    "rounds": 600,
    "devices": {"count": 20, "byzantine": 4, "deadline_s": 60.0},
    "problem": {"kind": "linear-regression", "dimension": 100},
    "coding": {"kind": "cyclic", "load": 2},
    "compressor": {"kind": "random-sparsification", "keep": 0.3},
    "aggregator": {"kind": "trimmed-mean", "trim": 4, "before": [{"kind": "nnm"}]},
    "attack": {"kind": "sign-flip"},
    "step": {"learning_rate": 3e-7},
}
# The first table takes memory once, so it must come before the first measurement.
_OPTIONS = ("--checkpoint-every", "50", "--metrics", "127.0.0.1:0", "--table", "0.1")


@pytest.mark.long
def test_a_server_needs_no_more_memory_after_more_rounds() -> None:
    memory: dict[int, int] = {}

    class Server(WatchedServer):
        def observe(self, event: Event) -> None:
            super().observe(event)
            memory[self.closed] = self.memory

    run(_TABLES, per_process=16, server=Server(), options=_OPTIONS)

    early, late = (memory[max(n for n in memory if n <= limit)] for limit in (200, 600))
    # The messages of a round have 6 kB: 2.4 MB if those of 400 rounds were kept.
    assert late - early < 1.5 * 10**6
