"""Encode the training data and its index for the devices, once for each selection of subsets."""

import asyncio
from collections import OrderedDict
from collections.abc import Sequence
from functools import cached_property, partial
from typing import NamedTuple

import numpy as np

from comlad.problems import Arrays
from comlad.problems.datasets import CopyFormat, SampleData
from comlad.wire.arrays import DatasetDigest, EncodedDataset, encode_arrays, encode_dataset
from comlad.wire.dataset_index import SAMPLE_ARRAYS, DatasetIndex, encode_index, encode_samples
from comlad_server.setup.distribution import subsets_for, training_data
from comlad_server.setup.prepared import PreparedRun

_MAX_ENTRIES = 2**12
# The cached datasets may take this much more memory than the training data itself.
_SPARE_BYTES = 2**28
# Up to this size, encoding the training data takes too little time to need a thread.
_MAX_INLINE_BYTES = 2**20


class DatasetOffer(NamedTuple):
    """The downloads that a Welcome announces."""

    dataset: DatasetDigest
    dataset_index: DatasetDigest | None

    def find(self, sha256: bytes) -> DatasetDigest | None:
        return next((each for each in self if each is not None and each.sha256 == sha256), None)


class _Entry(NamedTuple):
    offer: DatasetOffer
    downloads: dict[DatasetDigest, EncodedDataset]  # empty once they are dropped to save memory

    @property
    def size(self) -> int:
        return sum(digest.size for digest in self.downloads)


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

    async def offer(self, devices: Sequence[int]) -> DatasetOffer:
        """The digests of the downloads for a process with these devices."""
        subsets = subsets_for(self._prepared, devices)
        entry = self._entries.get(subsets) or await self._load(subsets)
        return entry.offer

    async def download(self, devices: Sequence[int], digest: DatasetDigest) -> EncodedDataset:
        """The dataset or the index, given its digest from `offer`."""
        entry = await self._load(subsets_for(self._prepared, devices))
        return entry.downloads[digest]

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
        await asyncio.wait([encoding])  # unlike `shield`, it never returns before the callback
        return encoding.result()

    def _complete_entry(self, subsets: Sequence[int]) -> _Entry | None:
        entry = self._entries.get(subsets)
        if entry is None or not entry.downloads:
            return None
        self._entries.move_to_end(subsets)
        return entry

    def _encode(self, subsets: Sequence[int]) -> _Entry:
        arrays = training_data(self._prepared, subsets)
        index = self._index(subsets, arrays)
        dataset = encode_dataset(arrays)
        digest = dataset.digest()
        downloads = {digest: dataset}

        index_digest = None
        if index is not None:
            encoded_index = encode_index(index)
            index_digest = encoded_index.digest()
            downloads[index_digest] = encoded_index
        return _Entry(DatasetOffer(digest, index_digest), downloads)

    def _index(self, subsets: Sequence[int], arrays: Arrays) -> DatasetIndex | None:
        """The index of the subsets' `arrays`; None unless they come from a data source."""
        data = self._prepared.data
        problem = self._prepared.experiment.problem
        if data.source_rows is None or data.encoding is None or not isinstance(problem, SampleData):
            return None
        if not {*SAMPLE_ARRAYS, "sizes"} <= data.train.keys():  # a plugin has renamed them
            return None

        sizes = data.train["sizes"].astype(np.intp)
        is_sent = np.isin(np.arange(len(sizes)), subsets)
        rows = data.source_rows[is_sent.repeat(sizes)]
        copy_format = CopyFormat(
            label=problem.label,
            owner=problem.owner,
            classes=problem.class_labels,
            scales=data.encoding.scales,
            label_scale=data.encoding.label_scale,
        )
        return DatasetIndex(
            rows=rows,
            other_arrays={name: arrays[name] for name in arrays if name not in SAMPLE_ARRAYS},
            samples=encode_samples(arrays, rows).digest(),
            all_samples=None if is_sent.all() else self._all_samples,
            copy_format=copy_format,
        )

    @cached_property
    def _all_samples(self) -> DatasetDigest | None:
        """The digest of all training samples; None if their positions differ from their rows."""
        data = self._prepared.data
        rows = data.source_rows
        assert rows is not None
        has_gaps = len(np.unique(rows)) <= rows.max()
        return None if has_gaps else encode_samples(data.train, rows).digest()

    def _finish(self, subsets: Sequence[int], encoding: asyncio.Future[_Entry]) -> None:
        self._lock.release()
        if not encoding.cancelled() and encoding.exception() is None:
            self._store(subsets, encoding.result())

    def _store(self, subsets: Sequence[int], entry: _Entry) -> None:
        self._entries[subsets] = entry
        self._entries.move_to_end(subsets)
        self._cached_bytes += entry.size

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
        """Free a dataset, but keep its offer: a device that rejoins needs nothing else."""
        entry = self._entries[subsets]
        self._cached_bytes -= entry.size
        self._entries[subsets] = _Entry(entry.offer, downloads={})
