"""Encode the training data for the devices, once for each selection of subsets."""

import asyncio
from collections import OrderedDict
from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

from comlad.wire import DatasetDigest, EncodedDataset, encode_arrays, encode_dataset
from comlad_server.setup import PreparedRun

_MAX_ENTRIES = 2**12
# The cached datasets may take this much more memory than the training data itself.
_SPARE_BYTES = 2**28
# Up to this size, encoding the training data takes too little time to need a thread.
_MAX_INLINE_BYTES = 2**20


class _Entry(NamedTuple):
    digest: DatasetDigest
    dataset: EncodedDataset | None  # None once it has been dropped to save memory


class DatasetCache:
    """The encoded datasets that were used most recently.

    Large data is compressed in a thread, so that rounds continue while a device joins. Only one
    such thread runs at a time, which limits the memory and CPU time that joining peers can claim.

    Raises:
        ConfigError: The training data has a dtype that cannot be sent.
    """

    def __init__(self, prepared: PreparedRun) -> None:
        encode_arrays(prepared.data.train)  # fails early, and compresses nothing
        self._prepared = prepared
        self._data_bytes = sum(array.nbytes for array in prepared.data.train.values())
        self._entries: OrderedDict[Sequence[int], _Entry] = OrderedDict()  # by subsets
        self._cached_bytes = 0
        self._lock = asyncio.Lock()

    async def digest(self, devices: Sequence[int]) -> DatasetDigest:
        """The digest of the dataset for a process with these devices."""
        subsets = self._prepared.subsets_for(devices)
        entry = self._entries.get(subsets) or await self._load(subsets)
        return entry.digest

    async def dataset(self, devices: Sequence[int]) -> EncodedDataset:
        """The dataset for a process with these devices."""
        entry = await self._load(self._prepared.subsets_for(devices))
        assert entry.dataset is not None
        return entry.dataset

    async def _load(self, subsets: Sequence[int]) -> _Entry:
        if entry := self._complete_entry(subsets):
            return entry
        if self._data_bytes <= _MAX_INLINE_BYTES:
            entry = self._encode(subsets)
            self._store(subsets, entry)
            return entry

        await self._lock.acquire()
        if entry := self._complete_entry(subsets):  # an earlier caller has encoded it meanwhile
            self._lock.release()
            return entry
        # The thread keeps the lock even if the peer hangs up, because it cannot be cancelled.
        encoding = asyncio.get_running_loop().run_in_executor(None, self._encode, subsets)
        encoding.add_done_callback(partial(self._finish, subsets))
        return await asyncio.shield(encoding)

    def _complete_entry(self, subsets: Sequence[int]) -> _Entry | None:
        entry = self._entries.get(subsets)
        if entry is None or entry.dataset is None:
            return None
        self._entries.move_to_end(subsets)
        return entry

    def _encode(self, subsets: Sequence[int]) -> _Entry:
        dataset = encode_dataset(self._prepared.training_data(subsets))
        return _Entry(dataset.digest(), dataset)

    def _finish(self, subsets: Sequence[int], encoding: asyncio.Future[_Entry]) -> None:
        self._lock.release()
        if not encoding.cancelled() and encoding.exception() is None:
            self._store(subsets, encoding.result())

    def _store(self, subsets: Sequence[int], entry: _Entry) -> None:
        self._entries[subsets] = entry
        self._entries.move_to_end(subsets)
        self._cached_bytes += entry.digest.size

        if len(self._entries) > _MAX_ENTRIES:
            oldest = next(iter(self._entries))
            self._drop_dataset(oldest)
            del self._entries[oldest]
        if self._cached_bytes > self._data_bytes + _SPARE_BYTES:
            for older in list(self._entries)[:-1]:
                self._drop_dataset(older)
                if self._cached_bytes <= self._data_bytes + _SPARE_BYTES:
                    break

    def _drop_dataset(self, subsets: Sequence[int]) -> None:
        """Free a dataset, but keep its digest: a device that rejoins needs nothing else."""
        digest, dataset = self._entries[subsets]
        if dataset is not None:
            self._cached_bytes -= digest.size
            self._entries[subsets] = _Entry(digest, None)
