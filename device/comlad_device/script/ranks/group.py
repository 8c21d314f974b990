"""The gloo group through which comlad's calls communicate between the ranks of a device.

It is independent of the script's process groups. Waiting for a round therefore never triggers their
timeouts, and the script may create and destroy them at any time. Only host memory is used.
"""

import pickle
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import timedelta
from typing import Any

import numpy as np
import torch

from comlad.arrays.lazy import LazyVector
from comlad.arrays.tensors import Array
from comlad.arrays.torch_internals import gloo_group
from comlad.errors import ComladError
from comlad_device.script.ranks.roll_call import RankStore

_TIMEOUT = timedelta(days=365)  # a run may pause for as long as another site's job is queued
_SIGNAL_INTERVAL = timedelta(seconds=0.2)


class RankGroup:
    """Collectives of all ranks. They raise ComladError once any rank has closed the group.

    Values are pickled. Like PyTorch's own collectives, this trusts the other ranks.
    """

    def __init__(self, ranks: RankStore) -> None:
        self.rank = ranks.rank
        self.size = ranks.size
        self._gloo = gloo_group(ranks.store, ranks.rank, ranks.size, _TIMEOUT)

    def exchange[T](self, step: str, value: T) -> list[T]:
        """Return the small values of all ranks, after checking that all are at the same `step`."""
        data = _to_tensor(pickle.dumps((step, value)))
        sizes = [int(size) for size in self._all_gather(torch.tensor([len(data)], device="cpu"))]
        padded = torch.nn.functional.pad(data, (0, max(sizes) - len(data)))
        # `loads` ignores the padding.
        entries = [pickle.loads(row.numpy().data) for row in self._all_gather(padded)]

        steps = [other_step for other_step, _ in entries]
        for rank, other_step in enumerate(steps):
            if other_step != steps[0]:
                problem = f"rank 0 is about to {steps[0]}, but rank {rank} is about to {other_step}"
                raise ComladError(f"{problem}; every rank must run the same loop", code="mismatch")
        return [other_value for _, other_value in entries]

    def broadcast(self, array: Array) -> None:
        """Overwrite a contiguous array with the array that rank 0 passes."""
        self._complete(lambda: self._gloo.broadcast([torch.from_numpy(array)]))

    def gather(self, blob: LazyVector) -> list[LazyVector]:
        """Return the blobs of all ranks on rank 0, and an empty list on the other ranks."""
        sizes = self.exchange("gather data", len(blob))
        if self.rank != 0:
            self._send(torch.from_numpy(blob.to_array()), 0)
            return []
        others = [self._receive(sizes[rank], rank) for rank in range(1, self.size)]
        return [blob, *map(LazyVector.of, others)]

    def scatter(self, blobs: Sequence[bytes]) -> bytes:
        """Return this rank's entry of the blobs that rank 0 passes."""
        sizes = self.exchange("scatter data", [len(blob) for blob in blobs])[0]
        if self.rank != 0:
            return self._receive(sizes[self.rank], 0).tobytes()
        for rank in range(1, self.size):
            self._send(_to_tensor(blobs[rank]), rank)
        return blobs[0]

    def close(self) -> None:
        """Close the connections, which ends the collectives that other ranks are waiting in."""
        self._gloo = None

    def _all_gather(self, tensor: Any) -> list[Any]:
        rows = [torch.empty_like(tensor) for _ in range(self.size)]
        self._complete(lambda: self._gloo.allgather([rows], [tensor]))
        return rows

    def _send(self, tensor: Any, rank: int) -> None:
        try:
            self._gloo.send([tensor], rank, 0).wait()
        except RuntimeError as error:
            raise _lost_rank_error() from error

    def _receive(self, size: int, rank: int) -> Array:
        array = np.empty(size, np.uint8)
        try:
            self._gloo.recv([torch.from_numpy(array)], rank, 0).wait()
        except RuntimeError as error:
            raise _lost_rank_error() from error
        return array

    def _complete(self, start: Callable[[], Any]) -> None:
        """Start a collective, and wait for it."""
        if self._gloo is None:
            raise ComladError("this rank has left the run", code="stopped")

        work = start()
        try:
            # Python runs signal handlers only between the waits.
            while not work.is_completed():
                with suppress(RuntimeError):
                    work.wait(_SIGNAL_INTERVAL)
            work.wait()
        except RuntimeError as error:
            raise _lost_rank_error() from error
        finally:
            del work  # in a traceback, it would keep the connections open after `close`


def _to_tensor(blob: bytes) -> Any:
    return torch.from_numpy(np.frombuffer(blob, np.uint8).copy())


def _lost_rank_error() -> ComladError:
    return ComladError("another rank of this device has exited; see its messages", code="stopped")
