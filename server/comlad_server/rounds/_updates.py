"""The stage that decides which updates a round aggregates: fresh ones, or cached ones.

Synchronous rounds aggregate the updates that were computed at the round's model.

Asynchronous rounds aggregate the latest accepted update of each device, however often the device
replies, so the aggregator never sees more than f Byzantine vectors. An update is aggregated in many
rounds. It must therefore estimate a direction; an increment would be applied repeatedly. Caching
follows FedVARP (Jhunjhunwala et al., UAI 2022) and, with a robust aggregator, delayed momentum
aggregation (arXiv 2509.02970). Expiry is our addition.

The stage is chosen for each round, because a run can be resumed with a different `max_staleness`.
"""

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np

from comlad.algorithms.compression import Payload
from comlad.algorithms.estimators import ServerContext, Vector, aggregates_messages, fingerprint
from comlad.arrays.memory import spooled
from comlad.rounds import EMPTY_CACHE, CachedUpdate, LastAccepted, ServerState, UpdateCache
from comlad_server.coordinator import Cohort
from comlad_server.rounds._planning import Plans
from comlad_server.stages import Collector, Method


class Timing(NamedTuple):
    """The facts that a replay needs in order to assign each reply to the right plan."""

    sent: frozenset[int]  # the devices that were sent this round
    arrived: Mapping[int, int]  # maps the sender of each reply to the round that it answers


class Updates(ABC):
    """Holds a round's accepted updates until they are aggregated.

    `Replies` fills `collector`, `buffers` and `checksums`. Then `close_round` calls `store`. If
    there are enough updates, it also calls `take` and `buffers_of`.

    Args:
        method: The other stages of the round.
        cohort: The devices of the open round.
        plans: The open round's plan, and the earlier plans that busy devices were sent.
        collector: Receives the decoded payloads.
    """

    accepts_encoded_values = False  # True if `collector` takes payloads that stay compressed

    def __init__(self, method: Method, cohort: Cohort, plans: Plans, collector: Collector) -> None:
        self._method = method
        self._cohort = cohort
        self._plans = plans
        self.collector = collector
        self.buffers: dict[int, Vector] = {}  # by device id
        self.checksums: dict[int, int] = {}  # the CRC-32 of the values, if it identifies a state

    @abstractmethod
    def store(self, state: ServerState) -> ServerState:
        """Return the state with the changes that remain even if the round is skipped."""

    @abstractmethod
    def take(self, state: ServerState, devices: Sequence[int]) -> tuple[Any, ServerState]:
        """Hand over the updates of these devices. Call this at most once.

        Returns:
            The vectors in the form that the aggregator stage expects, and the state with the
            changes that are valid only if the model steps.
        """

    @abstractmethod
    def buffers_of(self, state: ServerState, devices: Sequence[int]) -> Vector:
        """The buffers that came with the updates of these devices, shape (devices, B)."""

    @abstractmethod
    def timing(self) -> Timing:
        """The timing to record; empty if every reply answers the round in which it arrives."""

    def _reconstruct(self, state: ServerState, devices: Sequence[int], vectors: Any) -> ServerState:
        """Run the server's half of the estimator; advance `estimator_states` and `last_accepted`.

        An estimator with a server half replaces each row of the matrix `vectors` by its estimate of
        that device's gradient. A device without an accepted reply keeps its state.
        """
        layout = self._method.state
        round_of = self._cohort.round_of
        estimator = layout.estimator
        states = dict(state.estimator_states)
        checksums = dict.fromkeys(devices, 0)
        has_server_half = not aggregates_messages(estimator)
        if has_server_half:
            for row, device in zip(vectors, devices, strict=True):
                plan = self._plans[round_of(device)]
                context = ServerContext(plan.full_round, state.aggregate)
                row[:], new_state = estimator.reconstruct(row, states.get(device, {}), context)
                if not np.isfinite(row).all():
                    # Such a state would never be finite again. Without an entry in `checksums`, the
                    # reply does not become the device's last accepted one.
                    del checksums[device]
                    continue
                checksums[device] = fingerprint(new_state, estimator.replicated) or 0
                if new_state:
                    states[device] = new_state
        if not (layout.is_stateful or layout.needs_last_accepted):
            return state

        # With Byz-VR-MARINA, a device that missed a step restarts from an empty state.
        accepted = {} if estimator.uses_previous else dict(state.last_accepted)
        for device, state_checksum in checksums.items():
            checksum = self.checksums.get(device, state_checksum)
            accepted[device] = LastAccepted(next_round=round_of(device) + 1, checksum=checksum)
        return replace(state, estimator_states=states, last_accepted=accepted)


class FreshUpdates(Updates):
    """Aggregates the replies to the open round. A skipped round discards them."""

    def __init__(self, method: Method, cohort: Cohort, plans: Plans) -> None:
        mask_key = plans[cohort.round].common_mask_key
        collector = method.aggregator.new_collector(cohort.devices, mask_key)
        super().__init__(method, cohort, plans, collector)
        self.accepts_encoded_values = method.aggregator.accepts_encoded_values

    def store(self, state: ServerState) -> ServerState:
        return state

    def take(self, state: ServerState, devices: Sequence[int]) -> tuple[Any, ServerState]:
        vectors = self.collector.take(devices)
        state = self._reconstruct(state, devices, vectors)
        if state.cache is not EMPTY_CACHE:  # a resumed run may have been asynchronous before
            state = replace(state, cache=EMPTY_CACHE)
        return vectors, state

    def buffers_of(self, state: ServerState, devices: Sequence[int]) -> Vector:
        return np.array([self.buffers[device] for device in devices])

    def timing(self) -> Timing:
        return Timing(sent=frozenset(), arrived={})


class CachedUpdates(Updates):
    """Aggregates each device's latest update, which may answer an earlier round."""

    def __init__(self, method: Method, cohort: Cohort, plans: Plans) -> None:
        super().__init__(method, cohort, plans, collector=_Copies())

    def store(self, state: ServerState) -> ServerState:
        """Cache the accepted replies, and evict stale updates and those of faulty devices.

        The devices' estimator states advance here, even if the round then makes no step.
        """
        method = self._method
        cohort = self._cohort
        devices = sorted(cohort.accepted)
        payloads = self.collector.take(devices)

        still_cached = cohort.counted - cohort.accepted
        updates = {device: state.cache.updates[device] for device in still_cached}
        for device, payload in zip(devices, payloads, strict=True):
            updates[device] = CachedUpdate(
                round=cohort.round_of(device),
                values=payload.values,
                indices=payload.indices,
                buffers=self.buffers.get(device),
            )

        if aggregates_messages(method.estimator):
            state = self._reconstruct(state, devices, vectors=())
        else:  # cache the server's estimates instead of the messages
            rows = [np.empty(method.width, method.dtype) for _ in devices]
            for row, payload in zip(rows, payloads, strict=True):
                payload.write_to(row)
            state = self._reconstruct(state, devices, vectors=rows)
            for device, row in zip(devices, rows, strict=True):
                values = _deduplicate(row, state.estimator_states.get(device, {}))
                updates[device] = updates[device]._replace(values=values, indices=None)

        rejected = frozenset(cohort.faulty - cohort.excluded)
        return replace(state, cache=UpdateCache(updates, rejected))

    def take(self, state: ServerState, devices: Sequence[int]) -> tuple[Any, ServerState]:
        updates = [state.cache.updates[device] for device in devices]
        payloads = [
            Payload(update.values, value_bytes=b"", indices=update.indices) for update in updates
        ]
        collector = self._method.aggregator.new_collector(devices, mask_key=b"")
        collector.add(devices, payloads)
        return collector.take(devices), state

    def buffers_of(self, state: ServerState, devices: Sequence[int]) -> Vector:
        return np.array([state.cache.updates[device].buffers for device in devices])

    def timing(self) -> Timing:
        cohort = self._cohort
        arrived = cohort.arrived | cohort.accepted
        # A hostile device may reply to the open round without having been sent it.
        replied_to_open_round = arrived - cohort.earlier_rounds.keys()
        return Timing(
            sent=frozenset(cohort.sent | replied_to_open_round),
            arrived={device: cohort.round_of(device) for device in arrived},
        )


def open_updates(method: Method, cohort: Cohort, plans: Plans) -> Updates:
    """Select the stage for the open round. The arguments are those of `Updates`."""
    if plans[cohort.round].max_staleness:
        return CachedUpdates(method, cohort, plans)
    return FreshUpdates(method, cohort, plans)


class _Copies:
    """Collects payloads for the cache. A view would keep a whole batch or message in memory."""

    def __init__(self) -> None:
        self._payloads: dict[int, Payload] = {}

    def add(self, devices: Sequence[int], payloads: Sequence[Payload]) -> None:
        for device, payload in zip(devices, payloads, strict=True):
            indices = None if payload.indices is None else payload.indices.copy()
            values = spooled(payload.values.copy())
            self._payloads[device] = Payload(values, value_bytes=b"", indices=indices)

    def take(self, devices: Sequence[int]) -> list[Payload]:
        return [self._payloads.pop(device) for device in devices]


def _deduplicate(estimate: Vector, state: Mapping[str, Vector]) -> Vector:
    """Reuse the estimator's copy of an estimate if it has one, which halves the memory."""
    for vector in state.values():
        if vector.dtype == estimate.dtype and np.array_equal(vector, estimate):
            return vector
    return spooled(estimate)
