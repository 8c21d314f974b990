"""The replies to a round: each is checked, and becomes a row of the matrix for the rule.

Both engines pass every reply to `Replies.accept`. Once the round closes, `close_round` in
`_close.py` takes the matrix. Long vectors, and sparse ones, stay as they were received if the rule
can read them so.
"""

import zlib
from collections.abc import Iterable
from typing import Any

import numpy as np
from numpy.typing import NDArray

from comlad.aggregation import Rows
from comlad.compression import Buffer, mask_for
from comlad.engine._plan import RoundPlan, compressors_for
from comlad.engine._quorum import ReplyCount, quorum_shortfall
from comlad.engine._sparse_rule import SparseVector
from comlad.engine._step import is_finite
from comlad.errors import MessageError, Status
from comlad.estimators import aggregates_messages
from comlad.experiment import Prepared
from comlad.process.memory import release, reserve, spooled

# From so many coordinates on, a matrix costs more time and memory than it saves.
_LONG = 2**18


class Replies:
    """The replies to a round. A device has one reply; it is accepted, rejected or missing.

    Args:
        prepared: The experiment.
        plan: The round's.
    """

    def __init__(self, prepared: Prepared, plan: RoundPlan) -> None:
        self.prepared, self.plan = prepared, plan
        self.accepted: list[int] = []  # device ids, in the order of arrival
        self.rejected: dict[int, str] = {}  # reasons by device id
        self.excluded: set[int] = set()  # devices that are out of the run: see `exclude`
        self._ignored: set[int] = set()  # those of them whose reply may still come
        # Device id and reason of messages that were no first reply to this round.
        self.stray: list[tuple[int, str]] = []
        experiment = prepared.experiment
        # By device id, for `LastAccepted`; only if devices have an optimizer.
        self.checksums: dict[int, int] = {}
        self._has_checksums = experiment.local.optimizer is not None
        # By device id. Some estimators send a few replies uncompressed.
        self.compressors = compressors_for(experiment.estimator, experiment.compressor, plan)
        self._width, self._dtype = prepared.width, prepared.dtype
        self._has_masks = bool(plan.mask_key(0))
        everyone = range(experiment.devices.count)
        participants = everyone if plan.participants is None else plan.participants
        # In the order of ids, not of arrival: float addition is not associative.
        self._rows = {device: row for row, device in enumerate(participants)}
        self._missing = set(participants)
        # Without a matrix: by device id the indices, or None for all, and the values.
        self._kept: dict[int, tuple[Any, NDArray[Any]]] = {}
        self._vectors: NDArray[Any] | None = None
        # The coordinates of the matrix's columns; None: all.
        self.columns: NDArray[np.int64] | None = None
        if prepared.aggregates_mask:
            self.columns = mask_for(experiment.compressor, self._width, plan.common_mask_key)
        self.has_rows = self._width >= _LONG and _reads_rows(prepared)
        if prepared.sparse_rule is None and not self.has_rows:
            width = self._width if self.columns is None else len(self.columns)
            self._vectors = _empty_matrix(len(participants), width, self._dtype)

    def accept(self, device: int, value_bytes: Buffer, index_bytes: bytes) -> None:
        """Check the reply of a device, the bytes of its values and indices, and keep its vector.

        Raises:
            MessageError: The device has already replied, or no honest device would send these
                bytes. The caller then calls `reject`.
        """
        if device not in self._missing:
            if device not in self._ignored:
                raise self.not_expected(device)
            self._ignored.remove(device)
            return
        compressor, width = self.compressors[device], self._width
        # Indices that follow from a key in the plan are not sent: the server draws them again.
        mask = mask_for(compressor, width, self.plan.mask_key(device)) if self._has_masks else None
        payload = compressor.read(value_bytes, index_bytes, width, mask)
        payload.check(width)
        if self._has_checksums:
            self.checksums[device] = zlib.crc32(value_bytes)
        floats, kept = payload.values, payload.indices
        # A wider type may overflow in the row. To search the bytes is faster than `all`.
        is_wider = floats.itemsize > self._dtype.itemsize
        if is_wider or len(floats) > _LONG or 0 in np.isfinite(floats).tobytes():
            _require_finite(floats, self._dtype)
        if self._vectors is None:
            if kept is not None and not self.plan.common_mask_key:  # else all share the array
                kept = kept.astype(np.int32)
            if is_wider and self.has_rows:
                floats = floats.astype(self._dtype)
            self._kept[device] = kept, spooled(floats)
        elif self.columns is None:
            payload.write_to(self._vectors[self._rows[device]])
        else:
            self._vectors[self._rows[device]] = floats
        self._missing.remove(device)
        self.accepted.append(device)

    def reject(self, device: int, reason: str) -> None:
        """Reject the reply of a device. If it has already replied, the message is a stray one."""
        if device in self._missing:
            self._missing.remove(device)
            self.rejected[device] = reason
        else:
            self.stray.append((device, reason))

    def exclude(self, device: int, reason: str) -> None:
        """Take a device for a Byzantine one, which lowers f: an audit or an operator has found it.

        If it takes part, its reply is rejected, also one that was accepted or never comes.
        """
        self.excluded.add(device)
        if device in self._missing:
            self._missing.remove(device)
            self._ignored.add(device)
        elif device in self.accepted:
            self.accepted.remove(device)
            self._kept.pop(device, None)
        if device in self._rows:
            self.rejected[device] = reason

    @property
    def count(self) -> ReplyCount:
        """The numbers that decide the quorum and f."""
        faulty = len(self.excluded.union(self.rejected))
        return ReplyCount(len(self.accepted), len(self.rejected), len(self.excluded), faulty)

    def take_vectors(self) -> NDArray[Any]:
        """Remove the accepted vectors, in the order of ids; shape (n, width or `columns`)."""
        vectors, self._vectors = self._vectors, None
        assert vectors is not None
        if len(self.accepted) < len(vectors):  # in place: a copy would double the memory
            for row, device in enumerate(sorted(self.accepted)):
                vectors[row] = vectors[self._rows[device]]
        return vectors[: len(self.accepted)]

    def take_sparse(self) -> list[SparseVector]:
        """Remove the accepted vectors for `Prepared.sparse_rule`, in the order of ids."""
        return [SparseVector(*self._kept.pop(device)) for device in sorted(self._kept)]

    def take_rows(self) -> Rows:
        """Remove the accepted vectors if `has_rows`, in the order of ids."""
        return Rows([*map(self._kept.pop, sorted(self._kept))], self._width, self._dtype)

    def not_expected(self, device: int) -> MessageError:
        """The error for a reply of a device that has already replied, or does not take part."""
        if device in self._rows:
            reason = f"a second reply of device {device}: the first one is kept"
            return MessageError(reason, Status.ALREADY_EXISTS)
        reason = f"a reply of device {device}: it does not take part in round {self.plan.round}"
        return MessageError(reason, Status.FAILED_PRECONDITION)

    def all_replied(self, devices: Iterable[int]) -> bool:
        """Whether none of these devices is missing; those that take no part are not."""
        return self._missing.isdisjoint(devices)

    def any_replied(self, devices: Iterable[int]) -> bool:
        """Whether one of these devices has replied."""
        asked = (device for device in devices if device in self._rows)
        return any(device not in self._missing and device not in self._ignored for device in asked)

    def missing(self) -> list[int]:
        """The ids of the devices that have not replied."""
        return sorted(self._missing)

    def shortfall(self) -> str | None:
        """Why the accepted replies are too few to close the round; None if they are enough."""
        reason = quorum_shortfall(self.prepared, self.count)
        if reason is None or not (invalid := self.rejected.keys() - self.excluded):
            return reason
        device = min(invalid)
        reason = f"{reason}; device {device} sent {self.rejected[device]}"
        devices = self.prepared.experiment.devices
        not_finite = sum("finite" in each for each in self.rejected.values())
        if self.plan.round and not_finite > max(devices.tolerated, devices.byzantine_count):
            return f"{reason}; the run diverged: try a smaller learning rate"
        return reason


def _reads_rows(prepared: Prepared) -> bool:
    """Check that the rule can read the replies by blocks of columns, and has no shorter way."""
    experiment = prepared.experiment
    if prepared.decoder is not None or prepared.sparse_rule is not None or prepared.aggregates_mask:
        return False
    return aggregates_messages(experiment.estimator) and experiment.aggregator.reads_rows


def _empty_matrix(rows: int, width: int, dtype: np.dtype[Any]) -> NDArray[Any]:
    if width < _LONG:
        return np.empty((rows, width), dtype)
    return np.frombuffer(reserve(rows * width * dtype.itemsize), dtype).reshape(rows, width)


@np.errstate(over="ignore", invalid="ignore")
def _require_finite(values: NDArray[Any], dtype: np.dtype[Any]) -> None:
    """Raise MessageError unless all values are finite in the type of the rule's vectors."""
    for start in range(0, len(values), 4 * _LONG):
        part = values[start : start + 4 * _LONG].astype(dtype, copy=False)
        if not is_finite(part):
            where = start + int(np.isfinite(part).argmin())
            in_type = f" in {dtype}" if np.isfinite(values[where]) else ""
            raise MessageError(f"{values[where]} as value {where}: must be finite{in_type}")
        release(values)
