"""Notice when the ranks of a device disagree, since only the values of rank 0 reach the server."""

import logging
import math
import zlib
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from comlad.arrays.tensors import to_numpy
from comlad.errors import ConfigError, Notice, join_names, log_notice
from comlad.rounds.script_reports import LOCAL_PREFIX
from comlad_device.script.model.sharded import local_shard, shard_position
from comlad_device.script.model.tensors import ModelTensors
from comlad_device.script.ranks.group import RankGroup

logger = logging.getLogger("comlad")

# Maps each field of a message on which all ranks must agree to its origin in the script.
_COMMON_FIELDS = {
    "evaluates": "whether they pass evaluate= to comlad.join",
    "has_local_tensors": "whether they pass keep_local= to comlad.join",
    "wants_best": "whether they call run.load_best()",
    "samples": "samples, which must cover the device's whole training set",
}
_CHECKED_VALUES = 1024  # about this many values of each parameter are compared
_METRIC_TOLERANCE = 1e-4  # relative; different GPUs may round differently


class Agreement:
    """Compares messages and weights between the ranks. Each warning is logged once, by rank 0."""

    def __init__(self, group: RankGroup) -> None:
        self._group = group
        self._warned: set[str] = set()  # the codes, which are the same on all ranks

    def check_message(self, event: str, fields: Mapping[str, Any]) -> None:
        """Compare the message that each rank would send; all ranks must call this.

        Raises:
            ConfigError: The ranks pass different sample counts or different options to `join`, or
                only some of them call `load_best`.
        """
        messages = self._group.exchange(f"send {event!r}", dict(fields))
        for name, argument in _COMMON_FIELDS.items():
            values = [message.get(name) for message in messages]
            if len(set(values)) > 1:
                problem = f"the ranks differ in {argument} (by rank: {join_names(values)})"
                fix = "make the same calls with the same arguments on every rank"
                raise ConfigError(f"{problem}; {fix}", code="mismatch")

        if event == "reply":
            self._check_metrics([message["metrics"] for message in messages])

    def check_replicas(self, tensors: ModelTensors) -> None:
        """Warn if ranks hold different copies of a shared parameter; all ranks must call this.

        Warns:
            rank-weights-differ: The ranks of one device have trained different values of a
                parameter, and only one copy is sent.
                Fix: Wrap the model in `DistributedDataParallel` or `fully_shard`, and call the
                wrapped model.
        """
        if "rank-weights-differ" in self._warned:
            return

        names = [names[0] for names in tensors.sent_names if names[0] not in tensors.buffers]
        own = {name: _fingerprint(tensors.by_name[name]) for name in names}
        fingerprints = self._group.exchange("compare weights", own)

        first_checksums: dict[tuple[str, tuple[int, ...]], int] = {}
        for rank, by_name in enumerate(fingerprints):
            for name, (position, checksum) in by_name.items():
                if first_checksums.setdefault((name, position), checksum) != checksum:
                    self._warn(
                        Notice(
                            "rank-weights-differ",
                            f"the ranks have trained different values of {name!r}, and those of "
                            f"rank {rank} are not sent; wrap the model in DistributedDataParallel "
                            "or fully_shard, and call the wrapped model in the training loop",
                        )
                    )
                    return

    def _check_metrics(self, metrics: Sequence[Mapping[str, float]]) -> None:
        """Warn once if a rank's metric differs from that of rank 0.

        Warns:
            rank-metrics-differ: The ranks of one device report different values of a metric, and
                only rank 0 counts.
                Fix: Combine the values first, for example with `torch.distributed.all_reduce`.
        """
        for rank, reported in enumerate(metrics):
            for name, value in reported.items():
                sent = metrics[0].get(name)
                # A local metric, such as the training loss, selects nothing and may well differ.
                if not name.startswith(LOCAL_PREFIX) and not _is_same_metric(value, sent):
                    on_leader = "missing" if sent is None else f"{sent:.6g}"
                    self._warn(
                        Notice(
                            "rank-metrics-differ",
                            f"the metric {name!r} is {value:.6g} on rank {rank}, but {on_leader} "
                            "on rank 0, and only rank 0 is reported; combine the ranks' results "
                            "first, for example with torch.distributed.all_reduce",
                        )
                    )
                    return

    def _warn(self, notice: Notice) -> None:
        if self._group.rank == 0 and notice.code not in self._warned:
            log_notice(logger, notice.with_prefix("comlad: "))
        self._warned.add(notice.code)


def _is_same_metric(value: float, sent: float | None) -> bool:
    if sent is None:
        return False
    return math.isclose(value, sent, rel_tol=_METRIC_TOLERANCE) or math.isnan(sent)


def _fingerprint(tensor: Any) -> tuple[tuple[int, ...], int]:
    """The position of this rank's shard, and a CRC-32 of evenly spaced values in it."""
    values = local_shard(tensor).reshape(-1)
    step = len(values) // _CHECKED_VALUES | 1  # an odd step visits the columns of a matrix in turn
    sample = np.ascontiguousarray(to_numpy(values[::step]))
    return shard_position(tensor), zlib.crc32(sample.tobytes())
