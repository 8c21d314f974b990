"""A device's downloads: the dataset, which is cached on disk, and the models of a finished run.

A cache file is named after the dataset's SHA-256 and size. It contains the whole dataset, or the
beginning of it after an interrupted download. Processes that download the same dataset write the
same bytes to the same positions, so they need no lock. The digest is verified on every load.

The cache also contains the samples of each download in the order of their source, for later runs
with a different split; see `run_dataset.py`. The same rules apply to these files.
"""

import asyncio
import hashlib
import logging
import os
import re
from contextlib import suppress
from math import inf
from pathlib import Path
from typing import Literal, NamedTuple

import grpc.aio
import numpy as np
from threadpoolctl import threadpool_limits

from comlad.errors import ConfigError, MessageError
from comlad.problems import PROBLEMS, Arrays
from comlad.problems.model_files import BEST, EXPORTED, write_model_directory
from comlad.rounds.stages.local_update import LocalUpdate
from comlad.rounds.stages.scripts import ScriptUpdate
from comlad.system.files import discard, exists, is_held_open, open_private, remove, writing
from comlad.system.resources import available_memory
from comlad.v1 import training_pb2 as pb
from comlad.wire.arrays import (
    DatasetDigest,
    EncodedDataset,
    check_final_offer,
    decode_dataset,
    decode_final_model,
)
from comlad.wire.control import encode_report
from comlad.wire.welcome import Welcome
from comlad_device.connection.best_model import (
    BestModelChoice,
    check_has_best,
    mark_pending,
    pending_run,
)
from comlad_device.connection.pending_reply import send_heartbeats_until_done
from comlad_device.connection.rpc import TrainStream, fetch_dataset

logger = logging.getLogger(__name__)

# The size limit of the cache.
_MAX_CACHE_BYTES = 2**32
# Each file counts as at least this large, which limits the number of files.
_MIN_FILE_BYTES = 2**20
# A dataset may expand to this size even if the system reports less available memory.
_MIN_UNPACKING_LIMIT = 2**26
_FILE_NAME = re.compile(r"[0-9a-f]{64}-(?P<size>[0-9]+)")

_SAVED_FILES = "model.npy", "buffers.npy", "model.json", "model.safetensors", "experiment.toml"


class Datasets:
    """Provides the dataset of a run from memory, from the disk cache or from the server.

    Args:
        cache: The cache directory, "auto" for the XDG cache directory, or None for no cache. If the
            cache fails, downloads continue in memory.
        label: The name of the download in log messages.
        allows_packing: False for a model, whose size is checked before the download.
    """

    def __init__(
        self,
        cache: Path | Literal["auto"] | None = None,
        label: str = "dataset",
        *,
        allows_packing: bool = True,
    ) -> None:
        self._cache = cache
        self._label = label
        self._allows_packing = allows_packing
        self._name = ""  # the file name of the latest dataset
        self._file: Path | None = None
        self._buffer = memoryview(b"")  # has room for the whole dataset during a download
        self._received = self._buffer  # the beginning of `_buffer`
        self._hash = hashlib.sha256()  # of `_received`
        self._arrays: Arrays | None = None

    @property
    def is_downloading(self) -> bool:
        """True if only a part of the dataset has arrived."""
        return bool(self._received)

    async def get(
        self, channel: grpc.aio.Channel, token: bytes, announced: DatasetDigest
    ) -> Arrays:
        """Return the dataset that the server has announced, downloading only the missing bytes.

        Raises:
            AioRpcError: The download failed. The next call continues it.
            MessageError: The server's dataset is malformed or does not match its digest.
        """
        name = _file_name(announced)
        if not _FILE_NAME.fullmatch(name):
            raise MessageError("the dataset's digest is not a SHA-256", key="dataset_sha256")
        if name != self._name:
            self._name = name
            self._file = None
            self._take_received()
            self._arrays = None

        while self._arrays is None:
            if announced.size and not self._received:
                self._buffer = _allocate(announced.size)
                self._open(announced.size)
            offset = len(self._received)
            if offset < announced.size:
                await self._fetch_rest(channel, token, announced, offset)

            data, digest = self._take_received()
            try:
                self._arrays = decode_dataset(
                    data, announced.sha256, digest, max_unpacked_bytes=self.unpacking_limit()
                )
            except MessageError:
                self._delete_cache_file()
                if offset == 0 or digest == announced.sha256:  # another download would not help
                    raise
                logger.info("the saved dataset is corrupt; downloading it again")
        return self._arrays

    def has_room_for(self, size: int) -> bool:
        """Return True if there is a cache, and a file of this size is within its limit."""
        return self._cache is not None and size <= _MAX_CACHE_BYTES

    def load(self, digest: DatasetDigest) -> Arrays | None:
        """Read arrays that `store` has cached; None if they are missing, incomplete or corrupt."""
        if not self.has_room_for(digest.size):
            return None
        try:
            path = self._directory() / _file_name(digest)
            with open_private(path, os.O_RDONLY) as file:
                if os.fstat(file.fileno()).st_size < digest.size:
                    return None
                data = file.read(digest.size)
        except OSError, RuntimeError:
            return None

        try:
            arrays = decode_dataset(data, digest.sha256, max_unpacked_bytes=0)
        except MessageError:
            logger.info("the saved dataset is corrupt; downloading it again")
            discard(path)
            return None
        with suppress(OSError):
            os.utime(path)
        return arrays

    def store(self, arrays: EncodedDataset) -> None:
        """Cache uncompressed arrays under their own digest, if there is room."""
        digest = arrays.digest()
        if not self.has_room_for(digest.size):
            return
        path = self._directory() / _file_name(digest)
        try:
            with open_private(path, os.O_WRONLY | os.O_CREAT) as file:
                _evict(path.parent, keep=path)
                file.writelines(arrays.pieces)
        except OSError as error:
            discard(path)  # do not leave the disk full
            self._disable_cache(error)

    def unpacking_limit(self) -> float:
        """The bytes to which a download may expand; a small one must not exhaust the memory."""
        if not self._allows_packing:
            return 0
        available = available_memory()
        return inf if available is None else max(available, _MIN_UNPACKING_LIMIT)

    async def _fetch_rest(
        self, channel: grpc.aio.Channel, token: bytes, announced: DatasetDigest, offset: int
    ) -> None:
        if offset > 0:
            text = "continuing the %s at %.2f of %.2f MB"
            logger.info(text, self._label, offset / 1e6, announced.size / 1e6)
        async for chunk in fetch_dataset(channel, token, announced, offset, self._label):
            self._add(chunk)
            self._save()

    def _add(self, data: bytes) -> None:
        start = len(self._received)
        self._received = self._buffer[: start + len(data)]
        self._received[start:] = data
        self._hash.update(data)

    def _take_received(self) -> tuple[memoryview, bytes]:
        """Return the received bytes without a copy, and their SHA-256. Then start afresh."""
        taken = self._received, self._hash.digest()
        self._buffer = memoryview(b"")
        self._received = self._buffer
        self._hash = hashlib.sha256()
        return taken

    def _directory(self) -> Path:
        """The directory of an enabled cache; raises RuntimeError if there is no home directory."""
        if self._cache == "auto":
            root = os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache"
            self._cache = Path(root, "comlad", "datasets")
        assert isinstance(self._cache, Path)
        return self._cache

    def _open(self, size: int) -> None:
        """Read the cached bytes, and make room for the remaining ones."""
        if self._cache is None:
            return
        try:
            directory = self._directory()
            if size > _MAX_CACHE_BYTES:
                raise OSError(f"it exceeds the cache's limit of {_MAX_CACHE_BYTES} bytes")

            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            self._file = directory / self._name
            with open_private(self._file, os.O_RDONLY | os.O_CREAT) as file:
                self._add(file.read(size))

            with suppress(OSError):  # a read-only cache can still be read
                os.utime(self._file)
            _evict(directory, keep=self._file)
        except (OSError, RuntimeError) as error:  # RuntimeError: there is no home directory
            self._disable_cache(error)

    def _save(self) -> None:
        """Write the received bytes that the file lacks."""
        if self._file is None:
            return
        try:
            with open_private(self._file, os.O_WRONLY) as file:
                saved_bytes = file.seek(0, os.SEEK_END)
                file.write(self._received[saved_bytes:])
        except FileNotFoundError:
            pass  # another process has evicted it
        except OSError as error:
            discard(self._file)  # do not leave the disk full
            self._disable_cache(error)

    def _delete_cache_file(self) -> None:
        file = self._file
        self._file = None
        try:
            if file is not None:
                remove(file)
        except OSError as error:
            self._disable_cache(error)

    def _disable_cache(self, error: Exception) -> None:
        self._cache = None
        self._file = None
        logger.info("cannot cache the dataset (%s), so a restart would download it again", error)


def _file_name(digest: DatasetDigest) -> str:
    return f"{digest.sha256.hex()}-{digest.size}"


def _allocate(size: int) -> memoryview:
    """Reserve room for a download. A growing buffer would be copied, which doubles its memory."""
    try:
        return np.empty(size, np.uint8).data  # its pages are occupied only as they are written
    except (MemoryError, ValueError) as error:
        message = f"the download has {size} bytes, which do not fit into this host's memory"
        raise MessageError(message, key="size", code="wrong-size") from error


class _CachedFile(NamedTuple):
    """A file in the cache. Files that compare greater are evicted last."""

    is_in_use: bool
    last_used_ns: int
    size: int  # the size that it will have once its download is complete
    path: Path


def _evict(directory: Path, keep: Path) -> None:
    """Delete the least recently used datasets until the remaining ones fit in the cache."""
    files = []
    for path in directory.iterdir():
        match = _FILE_NAME.fullmatch(path.name)
        if match is None:
            continue
        with suppress(FileNotFoundError):
            file = _CachedFile(
                is_in_use=path == keep,
                last_used_ns=path.stat().st_mtime_ns,
                size=max(int(match["size"]), _MIN_FILE_BYTES),
                path=path,
            )
            files.append(file)

    total = 0
    for file in sorted(files, reverse=True):
        total += file.size
        if total > _MAX_CACHE_BYTES and not is_held_open(file.path):
            remove(file.path)


def _new_run_directory(parent: Path, welcome: Welcome) -> Path:
    """Create the directory NAME-ID for a run's model, with a number appended if it exists.

    A directory that still awaits the run's best model is used again.
    """
    safe_name = re.sub(r"[^A-Za-z0-9]+", "-", welcome.run_name[:60]).strip("-") or "run"
    stem = f"{safe_name}-{welcome.run_id[:8]}"
    directory = parent / stem
    number = 1
    while exists(directory) and pending_run(directory) != welcome.run_id:
        number += 1
        directory = parent / f"{stem}-{number}"
    directory.mkdir(parents=True, exist_ok=True)
    return directory


class FinalModelRequest:
    """A device process's request for the final model; `directory` is the value of --save.

    The best model is downloaded too if there is a directory, or if the script asks for it. With
    `is_per_run`, the models of each run are saved in a new subdirectory.

    Raises:
        ConfigError: The directory is not writable, or already contains a model.
    """

    def __init__(self, directory: Path | None = None, *, is_per_run: bool = False) -> None:
        self.directory = directory
        self._is_per_run = is_per_run
        self._report = b""
        self._confirmed_offer: tuple[int, bytes] | None = None  # its rounds and SHA-256
        # The run's number of rounds. It is None until the final model has been received.
        self.rounds: int | None = None
        # The downloads survive a reconnection.
        self._download = Datasets(label="final model", allows_packing=False)
        self._best_download = Datasets(label="best model", allows_packing=False)
        self._saved_in: Path | None = None  # the directory with the latest final model
        self._choice: BestModelChoice | None = None  # None unless the best model is wanted
        # The run for which an earlier process saved the final model, but not yet the best one.
        self._pending_run: str | None = None
        if directory is None:
            return

        with writing(directory, "--save"):
            directory.mkdir(parents=True, exist_ok=True)
            if not os.access(directory, os.W_OK):
                raise PermissionError("permission denied")

        if is_per_run:
            return
        self._pending_run = pending_run(directory)
        existing = [name for name in (*_SAVED_FILES, EXPORTED, BEST) if exists(directory / name)]
        if existing and self._pending_run is None:
            names = ", ".join(existing)
            message = f"{directory} already contains {names}; choose a different --save"
            raise ConfigError(message, key="--save", code="exists")

    def check_run(self, run_id: str) -> None:
        """Raise ConfigError if the directory contains the final model of a different run."""
        if self._pending_run not in (None, run_id):
            problem = f"{self.directory} already contains the model of a different run"
            raise ConfigError(f"{problem}; choose a different --save", key="--save", code="exists")

    @property
    def is_downloading(self) -> bool:
        """True if only a part of the model has arrived."""
        return self._download.is_downloading

    async def receive(
        self, stream: TrainStream, offer: pb.FinalModel, welcome: Welcome, local: LocalUpdate
    ) -> None:
        """Download, save and evaluate the model once, and send the Report that confirms it."""
        arrays = None
        if offer.size:  # otherwise the experiment has turned the download off
            arrays = await _fetch_model(self._download, stream, offer, local)
        # A restarted server may end with a different model after the same number of rounds.
        if (offer.rounds, offer.sha256) != self._confirmed_offer:
            evaluation = asyncio.get_running_loop().run_in_executor(
                None, self._save_and_evaluate, offer, arrays, welcome, local
            )
            await send_heartbeats_until_done(stream, evaluation)
            # Wait even if the stream has ended, so that the next stream can send the report.
            self._report = await evaluation
            self._confirmed_offer = (offer.rounds, offer.sha256)
        self.rounds = offer.rounds

        script_wants_best = isinstance(local, ScriptUpdate) and local.scripts.want_best
        if self.directory is not None or script_wants_best:
            candidates = {} if arrays is None else {offer.rounds: arrays}
            self._choice = BestModelChoice(candidates, welcome, local, self._saved_in)
            if offer.HasField("best"):
                best = await _fetch_model(self._best_download, stream, offer.best, local)
                candidates[offer.best.rounds] = best
        await stream.write([self._report])

    def conclude(self, finished: pb.Finished) -> None:
        """Save the model that the server has named as the best one, if it is wanted."""
        if self._choice is not None:
            has_best = finished.HasField("best_rounds")
            self._choice.conclude(finished.best_rounds if has_best else None)

    def training_continues(self) -> None:
        """Record that the server has sent a round, so no model received earlier is final."""
        self.rounds = None
        self._choice = None

    def reset(self) -> None:
        """Forget the last final model. The next run may end with exactly the same one."""
        self.rounds = None
        self._confirmed_offer = None
        self._choice = None
        self._saved_in = None

    def check_saved(self) -> None:
        """Raise ConfigError if the run has ended before the models could be saved."""
        if self.directory is not None and (self.rounds is None or self._saved_in is None):
            message = (
                "the server has sent no final model; it sends one only with devices.final_model, "
                "and only until the run has ended, so ask its operator for the files"
            )
            raise ConfigError(message, code="unavailable")
        if self._saved_in is not None:
            check_has_best(self._saved_in)

    def _save_and_evaluate(
        self, offer: pb.FinalModel, arrays: Arrays | None, welcome: Welcome, local: LocalUpdate
    ) -> bytes:
        """Return the encoded Report with each device's metrics of the final model."""
        threadpool_limits(1)  # OpenMP's limit is per thread, and affects rounding
        if arrays is None:
            logger.info("the server sends no final model, because its devices.final_model is false")
            model = buffers = np.empty(0)
        else:
            model, buffers, description = decode_final_model(arrays, local.objective)
            if self.directory is not None:
                directory = self._begin_saving(self.directory, offer, welcome)
                write_model_directory(
                    directory,
                    PROBLEMS.write(welcome.problem),
                    local.objective,
                    model,
                    buffers,
                    description=description,
                )
                logger.info("saved the final model in %s", directory)

        metrics = []
        if isinstance(local, ScriptUpdate):
            for device in welcome.devices:
                metrics.append(local.scripts[device].finish(model, buffers))
        return encode_report(offer.rounds, metrics)

    def _begin_saving(self, directory: Path, offer: pb.FinalModel, welcome: Welcome) -> Path:
        """Return the directory for this run's models, given the value of --save."""
        if self._is_per_run:
            directory = _new_run_directory(directory, welcome)
        if offer.HasField("best"):
            mark_pending(directory, welcome.run_id)
        self._saved_in = directory
        return directory


async def _fetch_model(
    download: Datasets, stream: TrainStream, offer: pb.FinalModel, local: LocalUpdate
) -> Arrays:
    """The arrays of an offered model; they are downloaded only once."""
    check_final_offer(offer, local.objective)
    return await download.get(stream.channel, stream.token, DatasetDigest(offer.size, offer.sha256))
