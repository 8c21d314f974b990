"""The update cache of asynchronous rounds: the latest accepted update of each device.

The aggregator receives one cached update per device, however often the device replies, so it never
sees more than f Byzantine vectors. An update is aggregated in many rounds. It must therefore
estimate a direction; an increment would be applied repeatedly.

Caching follows FedVARP (Jhunjhunwala et al., UAI 2022) and, with a robust aggregator, delayed
momentum aggregation (arXiv 2509.02970). Expiry is our addition.
"""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import numpy as np

from comlad.compression import Payload
from comlad.engine._plan import CachedUpdate, ServerState, UpdateCache
from comlad.engine._replies import Replies
from comlad.engine._states import reconstruct
from comlad.estimators import Vector, aggregates_messages
from comlad.process.memory import spooled


def cache_replies(state: ServerState, replies: Replies) -> ServerState:
    """Cache the accepted replies, and evict stale updates and those of faulty devices.

    The devices' estimator states advance here, even if the round then makes no step.
    """
    method, cohort = replies.method, replies.cohort
    devices = sorted(cohort.accepted)
    payloads = replies.collector.take(devices)
    updates = {i: state.cache.updates[i] for i in cohort.counted - cohort.accepted}
    for device, payload in zip(devices, payloads, strict=True):
        sent = payload.values, payload.indices, replies.buffers.get(device)
        updates[device] = CachedUpdate(cohort.round_of(device), *sent)
    if aggregates_messages(method.estimator):
        states, last_accepted = reconstruct(state, replies, devices, ())
    else:
        rows = [np.empty(method.width, method.dtype) for _ in devices]
        for row, payload in zip(rows, payloads, strict=True):
            payload.write_to(row)
        states, last_accepted = reconstruct(state, replies, devices, rows)
        for device, row in zip(devices, rows, strict=True):
            values = _shared(row, states.get(device, {}))
            updates[device] = updates[device]._replace(values=values, indices=None)
    cache = UpdateCache(updates, frozenset(cohort.faulty - cohort.excluded))
    return replace(state, estimator_states=states, last_accepted=last_accepted, cache=cache)


def cached_vectors(state: ServerState, replies: Replies) -> Any:
    """All cached updates in ascending order of id, in the form that the aggregator needs."""
    devices, updates = sorted(state.cache.updates), state.cache.updates
    collector = replies.method.aggregator.open(devices, b"")
    collector.add(devices, [Payload(updates[i].values, b"", updates[i].indices) for i in devices])
    return collector.take(devices)


def _shared(estimate: Vector, state: Mapping[str, Vector]) -> Vector:
    """Reuse the estimator's copy of an estimate if it has one, which halves the memory."""
    for vector in state.values():
        if vector.dtype == estimate.dtype and np.array_equal(vector, estimate):
            return vector
    return spooled(estimate)
