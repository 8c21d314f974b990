"""A script's metrics: the scores of the global model, and local metrics, which describe any other.

Only a score may select the best model or stop a run. A number is a score if `evaluate=` returns it.
Without `evaluate=`, a reported number is a score if the model still holds the global weights. The
names of all other numbers get `LOCAL_PREFIX`.

The ranks of a device need not all report, so nothing here communicates with another rank.
"""

import logging
import math
import sys
import zlib
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import numpy as np

from comlad.arrays.tensors import is_half_precision, is_torch, named_numbers, to_numpy
from comlad.errors import ConfigError, Notice, log_notice
from comlad.rounds.script_reports import LOCAL_PREFIX, check_metrics
from comlad_device.script.model.sharded import is_sharded, local_shard
from comlad_device.script.model.side_effects import without_side_effects
from comlad_device.script.model.tensors import ModelTensors, bit_patterns

logger = logging.getLogger("comlad")

Evaluate = Callable[[Any], Mapping[str, Any] | None]  # only ranks other than 0 may return None


class Scores:
    """Collects the metrics that a script sends with its next reply.

    Args:
        model: The script's model.
        keep_local: The patterns of the model's local tensors.
        evaluate: The script's evaluation function, if it has one.
        warn: Logs a warning about this device.

    Raises:
        ConfigError: `evaluate` is not a function.
    """

    def __init__(
        self,
        model: Any,
        keep_local: Iterable[str],
        evaluate: Evaluate | None,
        *,
        warn: Callable[[Notice], None],
    ) -> None:
        if evaluate is not None and not callable(evaluate):
            problem = f"evaluate must be a function, but is a {type(evaluate).__name__}"
            fix = "pass the function without calling it, as in evaluate=evaluate"
            raise ConfigError(f"{problem}; {fix}", key="evaluate", code="wrong-type")

        self._model = model
        self._keep_local = keep_local
        self._evaluate = evaluate
        self._warn = warn
        self._metrics: dict[str, float] = {}
        # The checksums of the global model as it was loaded; None if reports cannot be scores.
        self._global_checksums: dict[str, int] | None = None
        self._checksum = _host_checksum  # as the model was loaded; the script may then move it
        self._sharded_tensors: ModelTensors | None = None  # as they were loaded
        self._has_warned = False
        self._not_finite: set[str] = set()  # the metrics that a warning has named

    @property
    def has_function(self) -> bool:
        """True if the script has passed `evaluate=`."""
        return self._evaluate is not None

    def evaluate(self, *, is_leader: bool) -> None:
        """Call the evaluation function on the model, which must hold the global weights.

        The caller must load the shared tensors again, because the function may have changed them.
        Only the leader's result is sent, so the other ranks may return None.
        """
        assert self._evaluate is not None
        with without_side_effects(self._model, self._keep_local):
            metrics: Any = self._evaluate(self._model)
        if is_leader or metrics is not None:
            self._add(named_numbers(metrics))

    def loaded(self, *, is_global: bool) -> None:
        """Record that comlad has loaded weights, and now hands the model to the script."""
        self._global_checksums = None
        if is_global and not self.has_function:
            tensors = ModelTensors(self._model, self._keep_local)
            has_shards = any(is_sharded(tensor) for tensor in tensors.by_name.values())
            self._sharded_tensors = tensors if has_shards else None
            self._checksum = _host_checksum if tensors.device == "cpu" else _accelerator_checksum
            self._global_checksums = self._checksums(tensors)

    def report(self, metrics: Mapping[str, Any]) -> None:
        """Add numbers that the script has measured by itself."""
        numbers = named_numbers(metrics)
        check_metrics(numbers)
        if self._holds_global_model():
            self._add(numbers)
            return

        unlabeled = [name for name in numbers if not name.startswith(LOCAL_PREFIX)]
        if unlabeled and not self.has_function and not self._has_warned:
            self._warn_of_local(unlabeled[0])
        self._add({_local_name(name): value for name, value in numbers.items()})

    def take(self) -> dict[str, float]:
        """Return the metrics since the last call."""
        metrics = self._metrics
        self._metrics = {}
        return metrics

    def put_back(self, metrics: Mapping[str, float]) -> None:
        """Undo `take`, so that further metrics join these."""
        self._metrics = dict(metrics)

    def _add(self, numbers: dict[str, float]) -> None:
        """Add metrics; raises ValueError if the server would reject them.

        Warns:
            metric-not-finite: The script reported a metric that is NaN or infinite, which is left
                out of the mean.
                Fix: Check how the metric is computed, and that the evaluation data is not empty.
        """
        merged = self._metrics | numbers
        check_metrics(merged)
        for name, value in numbers.items():
            if not math.isfinite(value) and name not in self._not_finite:
                self._not_finite.add(name)
                notice = Notice(
                    "metric-not-finite",
                    f"the metric {name!r} is {value}, and is left out of the mean; check how it is "
                    "computed, and that this device has data for it (repeats are not logged)",
                )
                self._warn(notice)
        self._metrics = merged

    def _holds_global_model(self) -> bool:
        if self._global_checksums is None:
            return False
        try:
            # A new lookup would make FSDP2 drop its gathered parameters on this rank alone, which
            # would then be the only one to gather them again.
            tensors = self._sharded_tensors or ModelTensors(self._model, self._keep_local)
        except ConfigError:  # the script has removed the local tensors, for example
            return False
        return self._checksums(tensors) == self._global_checksums

    def _checksums(self, tensors: ModelTensors) -> dict[str, int]:
        """The checksum of each tensor that is not frozen, including buffers and local tensors."""
        return {
            name: self._checksum(local_shard(tensor))
            for name, tensor in tensors.by_name.items()
            if name not in tensors.frozen
        }

    def _warn_of_local(self, name: str) -> None:
        """Explain why a metric is recorded as local.

        Warns:
            metric-is-local: A metric describes the device's own model, so it cannot select the best
                model or stop the run.
                Fix: To score the global model, pass `evaluate=` to `comlad.join`.
        """
        self._has_warned = True
        notice = Notice(
            "metric-is-local",
            f"comlad: {name!r} is recorded as {_local_name(name)!r}, and cannot select the best "
            "model or stop the run, because the model includes this device's own changes; to score "
            "the global model, use comlad.join(model, evaluate=function)",
        )
        log_notice(logger, notice)


def _local_name(name: str) -> str:
    return LOCAL_PREFIX + name.removeprefix(LOCAL_PREFIX)


def _accelerator_checksum(tensor: Any) -> int:
    """A checksum that is computed on the tensor's device. On a CPU, it is slower than CRC-32."""
    if not is_torch(tensor):
        return _host_checksum(tensor)
    if is_half_precision(tensor):  # widening the model does not change it
        tensor = tensor.detach().float()

    torch = sys.modules["torch"]
    sums = []
    for piece in bit_patterns(tensor):
        # A plain sum would miss swapped values, and steps of equal size in opposite directions.
        odd_numbers = torch.arange(len(piece), device=piece.device) * 2 + 1
        sums.append((piece * odd_numbers * odd_numbers).sum())
    return zlib.crc32(repr([int(piece_sum) for piece_sum in sums]).encode())


def _host_checksum(tensor: Any) -> int:
    if is_torch(tensor):
        tensor = tensor.detach().to_dense()
    return zlib.crc32(np.ascontiguousarray(to_numpy(tensor)).reshape(-1).view(np.uint8).data)
