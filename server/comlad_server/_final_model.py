"""Deliver the final model to the device processes that ask for it, and collect their metrics."""

from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import cache, partial
from typing import Any

from comlad.estimators import Vector
from comlad.runs import SiteReport
from comlad.wire import DatasetDigest, EncodedDataset, encode_final_model
from comlad_server._stream import Stream


class FinalModel:
    """The final model, and the devices that still need it.

    Attributes:
        pending: The devices that have asked for the model, but have not confirmed it.
        reports: The devices' metrics of the model, by id.
    """

    def __init__(self) -> None:
        self.pending, self._received = set[int](), set[int]()
        self.reports: dict[int, SiteReport] = {}
        self._rounds = -1
        self._encode: Callable[[], tuple[bytes, DatasetDigest, EncodedDataset]] | None = None

    def joined(self, stream: Stream) -> None:
        """Record whether the devices of a new stream want the model."""
        self.pending.difference_update(stream.devices)
        if stream.wants_model:
            self.pending.update(stream.devices)

    def publish(
        self, rounds: int, model: Vector, buffers: Vector, description: Mapping[str, Any] | None
    ) -> None:
        """Make the model available. It is encoded only if a process asks for it."""
        self._rounds = rounds
        self._encode = cache(partial(encode_final_model, rounds, model, buffers, description))

    def dataset(self, stream: Stream, sha256: bytes) -> tuple[DatasetDigest, EncodedDataset] | None:
        """The model as a dataset, if a stream that may fetch it has asked for its digest."""
        if stream.wants_model and self._encode and self._encode()[1].sha256 == sha256:
            return self._encode()[1:]
        return None

    def is_due(self, stream: Stream) -> bool:
        """Return True if the model is published, and this stream has yet to confirm it."""
        return stream.wants_model and self._encode is not None

    def offer(self, stream: Stream) -> None:
        """Tell a ready stream to fetch the model, if that is due."""
        if stream.wants_model and self._encode:
            stream.drop_round()
            with suppress(ConnectionError):  # it does not read its messages
                stream.send(self._encode()[0])

    def confirm(self, stream: Stream, round: int, reports: Mapping[int, SiteReport]) -> bool:
        """Receive a Report, and return True if it confirms the model."""
        if not self.is_due(stream) or round != self._rounds:
            return False
        stream.wants_model = False
        self.pending.difference_update(stream.devices)
        self._received.update(stream.devices)
        self.reports = {**reports, **self.reports}  # a device's first report counts
        return True

    def summary(self) -> dict[str, Any]:
        """The key `final_model` of summary.json; empty if no device asked for the model."""
        if self._encode is None or not (self._received or self.pending):
            return {}
        devices = {"received": sorted(self._received), "missing": sorted(self.pending)}
        return {"final_model": {"bytes": self._encode()[1].size, **devices}}
