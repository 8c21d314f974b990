"""Treat the small datasets of some seeds like large ones, on a server that moves between hosts."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from itertools import cycle
from unittest.mock import patch

from comlad.wire import _packing
from comlad_server.connections._datasets import DatasetCache
from comlad_server.setup import PreparedRun

_SEED_PERIOD = 5


@contextmanager
def changing_datasets(seed: int) -> Iterator[None]:
    """Encode datasets in a thread, and change their bytes at each restart of the server.

    A different build of zlib has the same effect: the arrays stay, but their digest changes.
    """
    if seed % _SEED_PERIOD != 1:
        yield
        return

    useful_ratios = cycle([1.0, 0.0])  # random floats are compressed only at the first ratio
    with ExitStack() as stack:

        def start_cache(prepared: PreparedRun) -> DatasetCache:
            stack.enter_context(patch.object(_packing, "_USEFUL_RATIO", next(useful_ratios)))
            return DatasetCache(prepared)

        stack.enter_context(patch("comlad_server.connections._datasets._MAX_INLINE_BYTES", 0))
        stack.enter_context(patch("comlad_server.connections.service.DatasetCache", start_cache))
        yield
