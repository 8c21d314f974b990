"""A script of several ranks: rank 0 talks to the device, and passes everything on to the others."""

import logging
import os
import zlib
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from threading import Lock
from typing import Any, cast

import numpy as np

from comlad.arrays.lazy import LazyVector
from comlad.arrays.tensors import Array, Shapes, views
from comlad.errors import ComladError, ConfigError
from comlad_device.script._communicator import Communicator
from comlad_device.script.channel import INVITATION, Message
from comlad_device.script.failures import failure_of_error, is_clean_exit
from comlad_device.script.model.sharded import full_value
from comlad_device.script.model.tensors import ModelTensors, Reader
from comlad_device.script.ranks.agreement import Agreement
from comlad_device.script.ranks.failures import FailureWatch, RankFailure
from comlad_device.script.ranks.group import RankGroup
from comlad_device.script.ranks.roll_call import RankStore

logger = logging.getLogger("comlad")


class RankCommunicator(Communicator):
    """One rank of a script. The other ranks never hold more than one whole tensor at a time."""

    def __init__(self, ranks: RankStore, group: RankGroup) -> None:
        super().__init__()
        self.rank = ranks.rank
        self.size = ranks.size
        self._group = group
        self._agreement = Agreement(group)
        self._channel_lock = Lock()  # the thread of `_failures` also writes to the channel
        self._failures = FailureWatch(ranks, self._announce)

    def connect(self, cleanup: ExitStack) -> None:
        if not self.is_leader:
            os.environ.pop(INVITATION, None)  # the launcher has passed it to every rank
        connect = super().connect
        self.decide(lambda: connect(cleanup))

    def send(self, event: str, *vectors: Array | LazyVector, **fields: Any) -> None:
        self._agreement.check_message(event, fields)
        send = super().send

        def send_alone() -> None:
            with self._channel_lock:
                send(event, *vectors, **fields)

        self.decide(send_alone)

    def receive(self) -> Message:
        vectors: list[Array] = []

        def receive_header() -> Message:
            message = self._read_message()
            vectors.extend(message.vectors)
            return message._replace(vectors=[np.empty(0, vector.dtype) for vector in vectors])

        header = self.decide(receive_header)
        return header._replace(vectors=vectors) if self.is_leader else header

    def leave(self, error: BaseException | None, event: str, /, **fields: Any) -> None:
        try:
            if is_clean_exit(error) and event == "reply":
                self._finish(fields)
            else:
                self._fail(error, event, fields)
        finally:
            self._failures.stop()
            self._group.close()

    def load(self, tensors: ModelTensors, shapes: Shapes, vector: Array) -> None:
        names = self._shared_names("load weights", tensors, shapes)
        parts = dict(views(shapes, vector)) if self.is_leader else {}
        for name in names:
            shape = shapes[name]
            whole = parts[name] if self.is_leader else np.empty(shape, vector.dtype)
            part = whole.reshape(-1)
            self._group.broadcast(part)
            tensors.load({name: shape}, part)

    def read(self, reader: Reader, tensors: ModelTensors, shapes: Shapes, vector: Array) -> Array:
        # Shards are gathered in the script's process group. Its timeout starts only after all ranks
        # have arrived here.
        names = self._shared_names("read weights", tensors, shapes)
        if self.is_leader:
            return reader(tensors, shapes, vector)
        for name in names:
            full_value(tensors.by_name[name])
        return vector

    def check_replicas(self, tensors: ModelTensors) -> None:
        self._agreement.check_replicas(tensors)

    def decide[T](self, function: Callable[[], T]) -> T:
        result = None
        error = None
        if self.is_leader:
            try:
                result = function()
            except ComladError as raised:
                error = raised

        result, leader_error = self._group.exchange("wait for rank 0", (result, error))[0]
        if leader_error is not None:
            raise error or leader_error
        return cast("T", result)

    def exchange[T](self, value: T) -> list[T]:
        return self._group.exchange("compare a value", value)

    def gather(self, blob: LazyVector) -> list[LazyVector]:
        return self._group.gather(blob)

    def scatter(self, blobs: Sequence[bytes]) -> bytes:
        return self._group.scatter(blobs)

    def _shared_names(self, step: str, tensors: ModelTensors, shapes: Shapes) -> list[str]:
        """Wait for all ranks, and return the names in `shapes` that are not local."""
        names = [name for name in shapes if name not in tensors.local]
        checksums = self._group.exchange(step, zlib.crc32(repr(names).encode()))
        if len(set(checksums)) > 1:
            message = "keep_local differs between the ranks; pass the same patterns on every rank"
            raise ConfigError(message, key="keep_local", code="mismatch")
        return names

    def _finish(self, fields: Mapping[str, Any]) -> None:
        """Send the metrics of the final model."""
        with suppress(ComladError):  # a rank that fails after the loop does not change the result
            self._agreement.check_message("reply", fields)
        self._send_last("reply", fields)

    def _fail(self, error: BaseException | None, event: str, fields: dict[str, Any]) -> None:
        """Leave the run. If `error` only results from another rank's failure, raise that one."""
        if event != "error":
            self._send_last(event, fields)
        reason = failure_of_error(error).text
        own = RankFailure(self.rank, reason, fields if event == "error" else None)
        first = self._failures.fail(own)
        if isinstance(error, Exception) and first.reason != own.reason:
            raise ComladError(first.message, code="stopped") from error

    def _announce(self, failure: RankFailure) -> None:
        """Tell the log and the device about the first failure, before this rank is killed."""
        if failure.rank != self.rank:
            logger.error("comlad: %s", failure.message)
        if failure.fields is not None:
            self._send_last("error", failure.fields)

    def _send_last(self, event: str, fields: Mapping[str, Any]) -> None:
        with self._channel_lock:
            super().leave(None, event, **fields)
