"""The server's half of a round: aggregate the accepted replies and update the model."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace

import numpy as np
from numpy.random import Generator

from comlad.aggregation import Context, aggregate_buffers
from comlad.engine._cache import cache_replies, cached_vectors
from comlad.engine._plan import EMPTY_CACHE, ServerState
from comlad.engine._replies import Replies
from comlad.engine._roster import Tally, TooFew
from comlad.engine._states import reconstruct
from comlad.estimators import Vector
from comlad.method import AggregatorInput, Skipped, is_finite
from comlad.rng import Stream, run_generator


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of a round.

    Args:
        skipped: The reason why the model did not change; None if it did.
        suspects: The ids of devices that a gradient code identified as Byzantine.
        decode_failed: True if a gradient code could not be decoded.
        distances: ‖v_i − g_t‖ by device id, infinite or NaN on overflow. Empty if distances were
            not measured, the round was skipped, or a gradient code was decoded.
        update_norm: ‖x_{t+1} − x_t‖₂; infinite if its square overflows.
    """

    skipped: str | None = None
    suspects: tuple[int, ...] = ()
    decode_failed: bool = False
    distances: Mapping[int, float] = field(default_factory=dict)
    update_norm: float = field(default=0.0, compare=False)


# Byzantine vectors may overflow. That is harmless, because the new model is checked.
@np.errstate(over="ignore", invalid="ignore")
def close_round(
    state: ServerState, replies: Replies, tally: Tally | TooFew, *, measure: bool = False
) -> tuple[ServerState, Outcome]:
    """Aggregate the accepted replies and return the server's new state and the outcome.

    The round is skipped if there are too few replies or the new model would not be finite. Only the
    round number and the aggregator's state change then, and asynchronous replies are still cached.

    Args:
        state: The server's state before the round; not modified.
        replies: The round's replies. Their vectors are consumed.
        tally: The roster's verdict on the replies.
        measure: If true, the outcome includes each vector's distance from the aggregate.
    """
    method, plan, next_round = replies.method, replies.plan, state.round + 1
    if plan.max_staleness:
        state = cache_replies(state, replies)
    if isinstance(tally, TooFew):
        return replace(state, round=next_round), Outcome(tally.reason)

    if plan.max_staleness:
        vectors = cached_vectors(state, replies)
        estimator_states, last_accepted = state.estimator_states, state.last_accepted
    else:
        vectors = replies.collector.take(tally.devices)
        estimator_states, last_accepted = reconstruct(state, replies, tally.devices, vectors)
    generator = _lazy_generator(method.seed, plan.round)
    context = Context(tally.f, generator, tally.devices, state.aggregate, tally.weights)
    given = context.without_equal_weights(), method.seed, plan.round, plan.tasks
    result = method.aggregator(vectors, AggregatorInput(*given, state.aggregator_state, measure))
    del vectors  # free them before the step allocates a model

    def skip(reason: str) -> tuple[ServerState, Outcome]:
        unchanged = replace(state, round=next_round, aggregator_state=result.state)
        return unchanged, Outcome(reason, result.suspects, result.decode_failed)

    if isinstance(result.values, Skipped):
        return skip(result.values.reason)
    if not is_finite(buffers := _new_buffers(state, replies, tally)):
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
        state.sent, state.model, stepped, plan.round, plan.common_mask_key
    )
    new_state = ServerState(
        round=next_round,
        model=stepped.model,
        estimator_states=estimator_states,
        last_accepted=last_accepted,
        aggregate=result.kept,
        aggregator_state=result.state,
        step_state=stepped.state,
        sent=sent,
        cache=state.cache if plan.max_staleness else EMPTY_CACHE,
        buffers=buffers,
        discarded=state.discarded,
    )
    distances = dict(zip(tally.devices, result.distances, strict=False))
    return new_state, Outcome(None, result.suspects, result.decode_failed, distances, stepped.norm)


def _new_buffers(state: ServerState, replies: Replies, tally: Tally) -> Vector:
    """Aggregate the buffers that came with the round's updates, including the cached ones."""
    if not len(state.buffers):
        return state.buffers
    cached = {i: update.buffers for i, update in state.cache.updates.items()}
    sent = cached if replies.plan.max_staleness else replies.buffers
    rows, robust = np.array([sent[i] for i in tally.devices]), replies.method.robust_buffers
    return aggregate_buffers(rows, tally.weights, robust=robust).astype(state.buffers.dtype)


def _lazy_generator(seed: int, round: int) -> Callable[[], Generator]:
    """Create the generator on demand: most aggregators draw only to break ties, if at all."""
    generator: Generator | None = None

    def get() -> Generator:  # faster to set up than functools.cache
        nonlocal generator
        generator = generator or run_generator(seed, Stream.AGGREGATION, round)
        return generator

    return get
