"""Faults of datasets: a server that moves between hosts, damaged caches and wrong local copies."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from itertools import cycle
from pathlib import Path
from random import Random
from typing import Any
from unittest.mock import patch

import numpy as np

from comlad.problems import Arrays
from comlad.rounds.device import DeviceGroup
from comlad.wire import packing
from comlad.wire.arrays import encode_arrays
from comlad.wire.welcome import Welcome
from comlad_device.connection.downloads import Datasets
from comlad_server.network.connections.datasets import DatasetCache
from comlad_server.setup.distribution import training_data
from comlad_server.setup.prepared import PreparedRun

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
            stack.enter_context(patch.object(packing, "_USEFUL_RATIO", next(useful_ratios)))
            return DatasetCache(prepared)

        stack.enter_context(
            patch("comlad_server.network.connections.datasets._MAX_INLINE_BYTES", 0)
        )
        stack.enter_context(
            patch("comlad_server.network.connections.assembly.DatasetCache", start_cache)
        )
        yield


def draw_sample_sources(
    rng: Random, directory: Path, data_file: Path
) -> tuple[Datasets, str | None]:
    """The cache and the local copy of a starting device. Either may be missing or damaged."""
    cache = directory / "datasets"
    for file in sorted(cache.glob("*")):
        data = file.read_bytes()
        truncated = data[: len(data) // 2]
        file.write_bytes(rng.choice([data, data, truncated, data[::-1]]))

    local_copy = rng.choice([None, None, str(data_file), str(data_file.with_name("held.npz"))])
    return Datasets(rng.choice([cache, cache, None])), local_copy


@contextmanager
def checking_datasets(prepared: PreparedRun) -> Iterator[None]:
    """Crash a device whose samples differ from the server's, wherever it has found them."""
    create_group = Welcome.group

    def checked_group(welcome: Welcome, arrays: Arrays, *others: Any) -> DeviceGroup:
        if prepared.data.source_rows is not None:
            subsets = np.flatnonzero(arrays["sizes"]).tolist()
            expected = encode_arrays(training_data(prepared, subsets))
            assert encode_arrays(arrays).digest() == expected.digest(), "a dataset is wrong"
        return create_group(welcome, arrays, *others)

    with patch.object(Welcome, "group", checked_group):
        yield
