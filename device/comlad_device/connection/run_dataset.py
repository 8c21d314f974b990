"""Get a run's dataset: from a local copy, from cached samples, or as a download.

The first two need the dataset's index. The server names samples only by their digest, so it never
chooses a path.
"""

import asyncio
import logging

from comlad.errors import ConfigError, Notice, log_notice
from comlad.problems import Arrays
from comlad.problems.datasets import SampleData, read_local_copy
from comlad.wire.arrays import DatasetDigest
from comlad.wire.dataset_index import DatasetIndex, decode_index, encode_samples
from comlad.wire.welcome import Welcome
from comlad_device.connection.downloads import Datasets
from comlad_device.connection.rpc import TrainStream

logger = logging.getLogger(__name__)

# An index adds to the first download, so the cache uses it only up to this fraction of the dataset.
_MAX_INDEX_FRACTION = 0.25


class RunDataset:
    """The dataset that a Welcome announces; `local_copy` is the value of --local-copy."""

    def __init__(self, welcome: Welcome, downloads: Datasets, local_copy: str | None) -> None:
        self._problem = welcome.problem
        self._digest = DatasetDigest(welcome.dataset_bytes, welcome.dataset_sha256)
        self._index_digest = DatasetDigest(welcome.index_bytes, welcome.index_sha256)
        self._downloads = downloads
        self._local_copy = local_copy
        self._index: DatasetIndex | None = None  # set once the host's samples have been tried
        self._arrays: Arrays | None = None

        if local_copy is not None and not welcome.index_bytes:
            _warn_of_unused_copy("this run's server sends no samples from a data source")

    async def get(self, stream: TrainStream) -> Arrays:
        """Return the dataset's arrays; raises the errors of `Datasets.get`."""
        downloads = self._downloads
        if self._index is None and self._wants_index():
            index_arrays = await downloads.get(stream.channel, stream.token, self._index_digest)
            index = decode_index(index_arrays)
            self._arrays = await asyncio.to_thread(self._build, index)
            self._index = index

        if self._arrays is None:
            arrays = await downloads.get(stream.channel, stream.token, self._digest)
            if self._index is not None and downloads.has_room_for(self._index.samples.size):
                downloads.store(encode_samples(arrays, self._index.rows))
            self._arrays = arrays
        return self._arrays

    def _wants_index(self) -> bool:
        if not self._index_digest.size:
            return False
        if self._local_copy is not None:
            return True
        is_small = self._index_digest.size <= _MAX_INDEX_FRACTION * self._digest.size
        return is_small and self._downloads.has_room_for(self._digest.size)

    def _build(self, index: DatasetIndex) -> Arrays | None:
        """Build the dataset without a download; None if this host lacks its samples."""
        samples = self._copied_samples(index) or self._cached_samples(index)
        if samples is None:
            return None

        logger.info("using the samples on this host instead of downloading them")
        return index.build(samples, max_bytes=self._downloads.unpacking_limit())

    def _cached_samples(self, index: DatasetIndex) -> Arrays | None:
        samples = self._downloads.load(index.samples)
        if samples is not None or index.all_samples is None:
            return samples
        all_samples = self._downloads.load(index.all_samples)
        return None if all_samples is None else index.select(all_samples)

    def _copied_samples(self, index: DatasetIndex) -> Arrays | None:
        source = self._local_copy
        if source is None or not isinstance(self._problem, SampleData):
            return None

        try:
            samples = index.select(read_local_copy(self._problem, source, index.copy_format))
        except ConfigError as error:
            _warn_of_unused_copy(str(error))
            return None
        if samples is None:
            _warn_of_unused_copy(f"the samples in {source} differ from the server's")
        return samples


def _warn_of_unused_copy(reason: str) -> None:
    """Explain why --local-copy is ignored.

    Warns:
        local-copy-unused: The device ignores --local-copy, because the copy does not match the
            server's data, or the run does not need it.
            Fix: Pass an unchanged copy of the server's `problem.data`, or remove the option.
    """
    fix = "pass an unchanged copy of the server's [problem] data, or remove the option"
    log_notice(logger, Notice("local-copy-unused", f"ignoring --local-copy: {reason}; {fix}"))
