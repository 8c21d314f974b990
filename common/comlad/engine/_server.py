"""Close a round: decode or aggregate the accepted replies, and update the model."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
from numpy.random import Generator
from numpy.typing import NDArray

from comlad.aggregation import Context, Rows, SparseAggregator, squared_distances_to
from comlad.coding import DecodableCoding, ReceivedVectors
from comlad.engine._downlink import next_sent
from comlad.engine._plan import LastAccepted, ServerState
from comlad.engine._quorum import expected_byzantine, skip_reason
from comlad.engine._replies import Replies
from comlad.engine._sparse_rule import (
    aggregate_nonzero,
    aggregate_sparse,
    are_few,
    clipped,
    sparse_squared_distances,
)
from comlad.engine._step import empty_aggregate, take_step
from comlad.engine._weights import first_samples, round_weights
from comlad.errors import ConfigError
from comlad.estimators import (
    ServerContext,
    aggregates_messages,
    fingerprint,
    is_stateful,
)
from comlad.process.memory import Patch, patched
from comlad.rng import Stream, run_generator


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of a round.

    Args:
        skipped: Why the model did not change; None if it did.
        suspects: Ids of devices that the gradient code found to be Byzantine.
        decode_failed: Whether the gradient code could not be decoded.
        distances: By device id, how far the vector that the rule was given lay from the aggregate,
            ‖v_i − g_t‖; infinite or NaN on overflow. Empty if they were not measured, the round
            was skipped, or the gradient code was decoded.
        update_norm: ‖x_{t+1} − x_t‖₂; infinite if its square overflows.
    """

    skipped: str | None = None
    suspects: tuple[int, ...] = ()
    decode_failed: bool = False
    distances: Mapping[int, float] = field(default_factory=dict)
    update_norm: float = field(default=0.0, compare=False)


# Byzantine vectors may overflow, which does no harm: the new model is checked.
@np.errstate(over="ignore", invalid="ignore")
def close_round(
    state: ServerState,
    replies: Replies,
    *,
    samples: Mapping[int, int] | None = None,
    measured: bool = False,
    patch: Patch = patched,
) -> tuple[ServerState, Outcome]:
    """Aggregate the accepted replies and update the model; returns the new state and the outcome.

    The round is skipped, and model, step state and estimator states do not change, if the replies
    are too few for the rule or the quorum, or if the new model or step state would not be finite.
    A device without an accepted reply keeps its estimator state.

    Args:
        state: The server's state before the round.
        replies: Their vectors are taken from them, to be freed before the step.
        samples: By device id, the number of samples that it states now.
        measured: Whether to measure the `distances` of the outcome.
        patch: Makes the new models if few coordinates change. By default the state is not modified.
    """
    if samples:
        state = replace(state, samples=first_samples(replies.prepared, state.samples, samples))
    prepared, closing = replies.prepared, _Closing(state, replies, measured)
    try:
        aggregate, columns = closing.aggregate(), closing.columns
        if columns is not None and (prepared.keeps_aggregate or not prepared.has_plain_step):
            aggregate, columns = closing.with_zeros(aggregate, columns), None
        is_spare = closing.owns_aggregate and not prepared.keeps_aggregate
        stepped = take_step(prepared, state, aggregate, columns, is_spare=is_spare, patch=patch)
    except ConfigError as error:  # too few vectors for the rule, or a step that overflows
        return closing.skipped(str(error))
    sent, mask_key = state.sent, replies.plan.common_mask_key
    if sent is not None:
        models, changed = (state.model, stepped.model), stepped.changed
        sent = next_sent(
            prepared, sent, models, state.round, mask_key, changed=changed, patch=patch
        )
    new_state = ServerState(
        round=state.round + 1,
        model=stepped.model,
        estimator_states=closing.estimator_states,
        last_accepted=closing.last_accepted,
        aggregate=aggregate if prepared.keeps_aggregate else None,  # as large as the model
        decoder_state=closing.decoder_state,
        step_state=stepped.state,
        samples=state.samples,
        sent=sent,
    )
    return new_state, replace(closing.outcome, update_norm=stepped.norm)


class _Closing:
    """Computes the aggregate of a round, and with it the outcome and the new states."""

    def __init__(self, state: ServerState, replies: Replies, measured: bool) -> None:
        self._state, self._replies, self._measured = state, replies, measured
        self._prepared = prepared = replies.prepared
        self._devices = tuple(sorted(replies.accepted))
        self.estimator_states = dict(state.estimator_states)
        # With Byz-VR-MARINA, a device that missed a step restarts from an empty state.
        restarts = prepared.experiment.estimator.uses_previous
        self.last_accepted = {} if restarts else dict(state.last_accepted)
        self.decoder_state = state.decoder_state
        self.outcome = Outcome()
        self.owns_aggregate = False  # an array that a rule returns may still be the rule's
        self.columns = replies.columns  # of the aggregate, which is zero elsewhere; None: all
        previous, columns = state.aggregate, replies.columns
        self._context = Context(
            f=expected_byzantine(prepared, replies.count),
            # Most rules draw only to break ties, if at all.
            generator=_rule_generator(prepared.experiment.seed, state.round),
            devices=self._devices,
            previous=previous if previous is None or columns is None else previous[columns],
        )

    def aggregate(self) -> NDArray[np.float64]:
        """The aggregate g_t, or the decoded mean; shape (Q,), or that of `columns`.

        Raises:
            ConfigError: Why the round must be skipped.
        """
        prepared, experiment = self._prepared, self._prepared.experiment
        reason = skip_reason(experiment.devices, self._replies.count)
        if reason is not None:
            raise ConfigError(reason)
        if self._state.samples:
            weights, f = round_weights(self._replies, self._state.samples)
            self._context = replace(self._context, f=f, weights=weights).without_equal_weights()
        is_direct = aggregates_messages(experiment.estimator)
        if is_direct and is_stateful(experiment.estimator):
            self.last_accepted |= dict.fromkeys(self._devices, LastAccepted(self._state.round + 1))
            for device in self._replies.checksums.keys() & self._devices:
                checksum = self._replies.checksums[device]
                self.last_accepted[device] = LastAccepted(self._state.round + 1, checksum)
        if prepared.sparse_rule is not None:
            return self._apply_sparse_rule(prepared.sparse_rule)
        if self._replies.has_rows:
            return self._apply_by_blocks(self._replies.take_rows())
        vectors = self._replies.take_vectors()
        if not is_direct:
            self._reconstruct(vectors)
        if prepared.decoder is not None:
            return self._decode(prepared.decoder, vectors)
        return self._apply_rule(vectors)

    def with_zeros(self, values: NDArray[Any], columns: NDArray[Any]) -> NDArray[Any]:
        """The aggregate of shape (Q,) that has these values in these columns."""
        aggregate = self._empty_aggregate()
        aggregate.fill(0)
        aggregate[columns] = values
        return aggregate

    def _empty_aggregate(self) -> NDArray[Any]:
        self.owns_aggregate = True
        return empty_aggregate(self._prepared)

    def _apply_by_blocks(self, rows: Rows) -> NDArray[Any]:
        aggregation = self._prepared.experiment.aggregator
        aggregate = aggregation.by_blocks(rows, self._context, self._empty_aggregate())
        if self._measured:
            self._set_distances(squared_distances_to(rows, aggregate))
        return aggregate

    def _apply_rule(self, vectors: NDArray[Any]) -> NDArray[np.float64]:
        """Call the rule, such as the trimmed mean, on the matrix of shape (n, Q)."""
        aggregate = self._prepared.experiment.aggregator(vectors, self._context)
        if self._measured:
            self._set_distances(squared_distances_to(vectors, aggregate))
        return aggregate

    def _apply_sparse_rule(self, rule: SparseAggregator) -> NDArray[np.float64]:
        prepared, vectors = self._prepared, self._replies.take_sparse()
        prepared.experiment.aggregator.check(self._context.count(vectors), self._context.f)
        given = vectors
        for clipping in prepared.experiment.aggregator.before:
            given = clipped(clipping, given, self._context, prepared.dtype)
        if prepared.has_plain_step and are_few(given, prepared.width):
            self.columns, aggregate = aggregate_nonzero(rule, given, self._context, prepared.width)
        else:
            aggregate = aggregate_sparse(rule, given, self._context, self._empty_aggregate())
        if self._measured:
            self._set_distances(sparse_squared_distances(vectors, aggregate, self.columns))
        return aggregate

    def _reconstruct(self, vectors: NDArray[Any]) -> None:
        """Replace each row by the estimate of its device, and update the estimator states."""
        estimator, plan = self._prepared.experiment.estimator, self._replies.plan
        context = ServerContext(plan.full_round, self._state.aggregate)
        has_state = is_stateful(estimator)
        for row, device in zip(vectors, self._devices, strict=True):
            state = self.estimator_states.get(device, {})
            row[:], state = estimator.reconstruct(row, state, context)
            # A state that is not finite would never be so again.
            if has_state and np.isfinite(row).all():
                checksum = fingerprint(state, estimator.replicated) or 0
                self.last_accepted[device] = LastAccepted(plan.round + 1, checksum)
                if state:
                    self.estimator_states[device] = state

    def _decode(self, coding: DecodableCoding, vectors: NDArray[Any]) -> NDArray[np.float64]:
        """The mean that a gradient code such as DRACO's decodes; if it fails, the aggregate."""
        experiment, plan = self._prepared.experiment, self._replies.plan
        received = ReceivedVectors(
            vectors=vectors,
            devices=self._devices,
            tasks=plan.tasks[list(self._devices)],
            device_count=experiment.devices.count,
            rng=run_generator(experiment.seed, Stream.DECODING, plan.round),
            state=self.decoder_state,
            rounding=self._prepared.rounding,
        )
        decoded = coding.decode(received)
        self.decoder_state = decoded.state
        self.outcome = Outcome(suspects=decoded.suspects, decode_failed=decoded.mean is None)
        if decoded.mean is not None:
            return decoded.mean
        if coding.on_failure == "skip":
            raise ConfigError("DECODE_FAILED: no set of Byzantine devices explains the vectors")
        return self._apply_rule(coding.unbiased_estimates(received))

    def _set_distances(self, squares: NDArray[np.float64]) -> None:
        distances = dict(zip(self._devices, np.sqrt(squares).tolist(), strict=True))
        self.outcome = replace(self.outcome, distances=distances)

    def skipped(self, reason: str) -> tuple[ServerState, Outcome]:
        """The state and the outcome after a round that does not change the model."""
        state = replace(self._state, round=self._state.round + 1, decoder_state=self.decoder_state)
        return state, replace(self.outcome, skipped=reason, distances={})


def _rule_generator(seed: int, round: int) -> Callable[[], Generator]:
    """A function that makes the random generator of a round's rule in its first call."""
    made: list[Generator] = []

    def generator() -> Generator:
        if not made:
            made.append(run_generator(seed, Stream.AGGREGATION, round))
        return made[0]

    return generator
