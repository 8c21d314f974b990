"""The server's half of a round: aggregate the accepted replies and update the model.

Asynchronous rounds aggregate the latest accepted update of each device, however often the device
replies, so the aggregator never sees more than f Byzantine vectors. An update is aggregated in many
rounds. It must therefore estimate a direction; an increment would be applied repeatedly. Caching
follows FedVARP (Jhunjhunwala et al., UAI 2022) and, with a robust aggregator, delayed momentum
aggregation (arXiv 2509.02970). Expiry is our addition.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache, partial
from typing import Any

import numpy as np

from comlad.aggregation import Context, aggregate_buffers
from comlad.compression import Payload
from comlad.coordinator import Tally, TooFew
from comlad.estimators import Vector, aggregates_messages
from comlad.method import AggregatorInput, Method, Skipped, is_finite
from comlad.process.memory import spooled
from comlad.rng import RandomStream, run_generator
from comlad.rounds._plan import EMPTY_CACHE, CachedUpdate, ServerState, UpdateCache
from comlad.rounds._replies import Replies
from comlad.rounds._states import reconstruct


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of a round.

    `distances` has ‖v_i − g_t‖ by device id, infinite or NaN on overflow. It is empty if distances
    were not measured, the round was skipped, or a gradient code was decoded.
    """

    skipped: str | None = None  # the reason why the model did not change
    suspects: tuple[int, ...] = ()  # the devices that a gradient code identified as Byzantine
    decode_failed: bool = False
    distances: Mapping[int, float] = field(default_factory=dict)
    update_norm: float = field(default=0.0, compare=False)  # ‖x_{t+1} − x_t‖₂; may be infinite


# Byzantine vectors may overflow. That is harmless, because the new model is checked.
@np.errstate(over="ignore", invalid="ignore")
def close_round(
    state: ServerState, replies: Replies, tally: Tally | TooFew, *, measure: bool = False
) -> tuple[ServerState, Outcome]:
    """Aggregate the replies, whose vectors are consumed, and return the new state and the outcome.

    The round is skipped if there are too few replies or the new model would not be finite. Only the
    round number and the aggregator's state change then, and asynchronous replies are still cached.
    With `measure`, the outcome includes each vector's distance from the aggregate.
    """
    method = replies.method
    plan = replies.plan
    state = replace(state, round=state.round + 1)
    if plan.max_staleness:
        state = _cache_replies(state, replies)
    if isinstance(tally, TooFew):
        return state, Outcome(skipped=tally.reason)

    # `advanced` has the estimator states that become valid if the round makes a step.
    if plan.max_staleness:
        vectors = _cached_vectors(method, state.cache, tally.devices)
        advanced = state
    else:
        vectors = replies.collector.take(tally.devices)
        advanced = reconstruct(state, replies, tally.devices, vectors)
    result = method.aggregator(vectors, _aggregator_input(state, replies, tally, measure=measure))
    del vectors  # free them before the step allocates a model

    def skip(reason: str) -> tuple[ServerState, Outcome]:
        unchanged = replace(state, aggregator_state=result.state)
        outcome = Outcome(
            skipped=reason, suspects=result.suspects, decode_failed=result.decode_failed
        )
        return unchanged, outcome

    if isinstance(result.values, Skipped):
        return skip(result.values.reason)
    buffers = _new_buffers(state, replies, tally)
    if not is_finite(buffers):
        return skip("the new buffers would not be finite")

    stepped = method.optimizer(
        state.model,
        result.values,
        result.columns,
        round=plan.round - state.discarded,
        state=state.step_state,
        may_overwrite=result.is_scratch,
    )
    if isinstance(stepped, Skipped):
        return skip(stepped.reason)

    sent = method.downlink.advance(
        state.sent, state.model, stepped, round=plan.round, mask_key=plan.common_mask_key
    )
    new_state = replace(
        advanced,
        model=stepped.model,
        aggregate=result.kept,
        aggregator_state=result.state,
        step_state=stepped.state,
        sent=sent,
        cache=state.cache if plan.max_staleness else EMPTY_CACHE,
        buffers=buffers,
    )
    outcome = Outcome(
        suspects=result.suspects,
        decode_failed=result.decode_failed,
        distances=dict(zip(tally.devices, result.distances, strict=False)),
        update_norm=stepped.norm,
    )
    return new_state, outcome


def _cached_vectors(method: Method, update_cache: UpdateCache, devices: Sequence[int]) -> Any:
    """The cached updates of these devices, in the form that the aggregator stage expects."""
    collector = method.aggregator.open(devices, mask_key=b"")
    updates = [update_cache.updates[device] for device in devices]
    payloads = [
        Payload(update.values, value_bytes=b"", indices=update.indices) for update in updates
    ]
    collector.add(devices, payloads)
    return collector.take(devices)


def _aggregator_input(
    state: ServerState, replies: Replies, tally: Tally, *, measure: bool
) -> AggregatorInput:
    method = replies.method
    plan = replies.plan
    # The generator is created on demand: most aggregators draw only to break ties, if at all.
    generator = cache(partial(run_generator, method.seed, RandomStream.AGGREGATION, plan.round))
    context = Context(
        f=tally.f,
        generator=generator,
        devices=tally.devices,
        previous=state.aggregate,
        weights=tally.weights,
    )
    return AggregatorInput(
        context=method.aggregator.aggregation.simplified(context, len(tally.devices)),
        seed=method.seed,
        round=plan.round,
        tasks=plan.tasks,
        state=state.aggregator_state,
        measure=measure,
    )


def _new_buffers(state: ServerState, replies: Replies, tally: Tally) -> Vector:
    """Aggregate the buffers that came with the round's updates, including the cached ones."""
    if not len(state.buffers):
        return state.buffers
    if replies.plan.max_staleness:
        rows = np.array([state.cache.updates[device].buffers for device in tally.devices])
    else:
        rows = np.array([replies.buffers[device] for device in tally.devices])
    buffers = aggregate_buffers(rows, tally.weights, robust=replies.method.robust_buffers)
    return buffers.astype(state.buffers.dtype)


def _cache_replies(state: ServerState, replies: Replies) -> ServerState:
    """Cache the accepted replies, and evict stale updates and those of faulty devices.

    The devices' estimator states advance here, even if the round then makes no step.
    """
    method = replies.method
    cohort = replies.cohort
    devices = sorted(cohort.accepted)
    payloads = replies.collector.take(devices)

    still_cached = cohort.counted - cohort.accepted
    updates = {device: state.cache.updates[device] for device in still_cached}
    for device, payload in zip(devices, payloads, strict=True):
        updates[device] = CachedUpdate(
            round=cohort.round_of(device),
            values=payload.values,
            indices=payload.indices,
            buffers=replies.buffers.get(device),
        )

    if aggregates_messages(method.estimator):
        state = reconstruct(state, replies, devices, vectors=())
    else:  # cache the server's estimates instead of the messages
        rows = [np.empty(method.width, method.dtype) for _ in devices]
        for row, payload in zip(rows, payloads, strict=True):
            payload.write_to(row)
        state = reconstruct(state, replies, devices, vectors=rows)
        for device, row in zip(devices, rows, strict=True):
            values = _shared(row, state.estimator_states.get(device, {}))
            updates[device] = updates[device]._replace(values=values, indices=None)

    rejected = frozenset(cohort.faulty - cohort.excluded)
    return replace(state, cache=UpdateCache(updates, rejected))


def _shared(estimate: Vector, state: Mapping[str, Vector]) -> Vector:
    """Reuse the estimator's copy of an estimate if it has one, which halves the memory."""
    for vector in state.values():
        if vector.dtype == estimate.dtype and np.array_equal(vector, estimate):
            return vector
    return spooled(estimate)
