"""Compute one reply again, and decide whether an honest device could have sent it.

A false accusation is worse than a missed attack. A reply is wrong only if it fails three tests:

1. It has the bytes that the server computes.
2. It comes from a vector within 2τ of the server's, where τ is `rounding_bound` times S.
3. The same with a tolerance that is measured: by how much the server's own vector moves if the last
   bits of the model change. That covers what no bound does, such as the input of a ReLU that hosts
   round to either side of 0, or local steps that amplify rounding.

With [local] optimizer only the first test is made, and hosts must have the server's arithmetic:
AdamW turns a gradient that is all rounding error into a whole step, so that no tolerance is narrow.
"""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import islice
from typing import NamedTuple

import numpy as np
from numpy.random import Generator

from comlad.audit._commitments import SentReply, private_state, state_digest
from comlad.audit._comparison import Vector, could_give, dense, is_built_in
from comlad.compression import Compressor, Draws, Payload, mask_for
from comlad.engine import (
    Assignment,
    DeviceGroup,
    ServerState,
    compressors_for,
    device_gradient,
    honest_group,
    plan_round,
)
from comlad.errors import ConfigError, MessageError
from comlad.estimators import ESTIMATORS, LAST_MODEL, StateVectors
from comlad.experiment import MAX_TOLERANCE, Prepared
from comlad.problems import rounding_bound
from comlad.rng import Stream, run_generator

# The third test moves parameters by so many units of the last place, far more than hosts differ, in
# so many directions and their opposites; and allows a multiple of the largest effect.
_SHIFT, _DIRECTIONS, _MARGIN = 256, 4, 4
# From here on the run has diverged, and one host may overflow where another does not.
_HUGE = 1e30
_OTHER_STATE = "it committed to an estimator state that does not follow from its reply"


@dataclass(frozen=True, slots=True, eq=False)
class Case:
    """A reply, with all that is needed to compute it again.

    Args:
        device: The id of the device.
        assignment: The part of the round's plan for it alone.
        sent: Its reply.
        known: The part of its estimator state before the round that the server has.
        before: Its private state before the round, as it sent it; None until then.
        after: The same after the reply.
    """

    device: int
    assignment: Assignment
    sent: SentReply
    known: StateVectors
    before: StateVectors | None = None
    after: StateVectors | None = None

    def has_committed_states(self) -> bool:
        """Check that the states have the digests in the reply."""
        pairs = (self.before, self.sent.before), (self.after, self.sent.after)
        return all(state is None or state_digest(state) == digest for state, digest in pairs)


class Verdict(NamedTuple):
    """The result of an audit.

    Args:
        scale: S, the largest coordinate of all gradients that the server has computed.
        reason: What is wrong; empty if nothing is.
        tolerance: The difference that was allowed in a coordinate; 0 if none was needed.
        expected: The honest reply, decoded, if the device's is wrong; shape (width,).
        needs_after: Whether the audit must be repeated with the private state after the reply.
    """

    scale: float
    reason: str = ""
    tolerance: float = 0.0
    expected: Vector | None = None
    needs_after: bool = False


class _Computed(NamedTuple):
    """The vector to compress, the state before `commit`, and the largest gradient coordinate."""

    residual: Vector
    state: StateVectors
    largest: float


class Verifier:
    """Verifies the replies of an experiment's devices, in one thread at a time."""

    def __init__(self, prepared: Prepared) -> None:
        self._prepared, self._estimator = prepared, prepared.experiment.estimator
        self._rounding = rounding_bound(prepared.objective, prepared.batch)
        self._is_exact = prepared.experiment.local.optimizer is not None
        group = honest_group(prepared)
        self._groups: list[DeviceGroup] = [group.of_slots([device]) for device in group.devices]

    @np.errstate(all="ignore")
    def verify(self, case: Case, scale: float) -> Verdict:
        """Audit a reply; `scale` is S of the audits before."""
        sent = case.sent
        if not case.has_committed_states():
            return Verdict(scale, "it sent another estimator state than it had committed to")
        try:
            own = self._compute(case)
        except KeyError as error:
            if case.before is None:
                raise
            return Verdict(scale, f"its estimator state lacks the vector {error}")
        if self._is_exact:
            return self._compare_exactly(case, own, scale)
        if not own.largest < _HUGE:
            return Verdict(scale)
        scale, honest = max(scale, own.largest), self._compress(case, own)
        if _has_bytes(honest, sent) and (
            not sent.after or state_digest(self._state_after(own, honest)) == sent.after
        ):
            return Verdict(scale)
        return self._compare(case, own, honest, scale)

    @np.errstate(all="ignore")
    def state_after(self, case: Case) -> StateVectors:
        """The private state that follows from an accepted reply, and from the state before it."""
        return self._state_after(self._compute(case), self.read(case))

    @np.errstate(all="ignore")
    def first_scale(self, initial: ServerState) -> float:
        """Check that a reply near x_0 can be repeated; returns S.

        Raises:
            ConfigError: It depends on secret random numbers, or too much on the last bits.
        """
        assignment = plan_round(self._prepared, initial).assignment_for([0])
        model = assignment.model.copy()
        model[model == 0] = 2.0**-20  # 0 has no last bits
        case = Case(0, replace(assignment, model=model), SentReply(b"", b""), {})
        own = self._compute(case)
        first, second = self._compress(case, own), self._compress(case, self._compute(case))
        if not _has_bytes(first, SentReply(second.value_bytes, second.index_bytes)):
            raise ConfigError(
                "[audit]: must be left out: the same reply, computed twice, has other bytes. The "
                "server cannot repeat secret noise, as of differential privacy"
            )
        if self._is_exact or not own.largest < _HUGE:
            return 0.0
        # One stable trial is enough: a single jump of a gradient is no reason to refuse.
        for other in islice(self._nearby(case, 4 if model.itemsize == 4 else 2**10), 4):
            if np.abs(other.residual - own.residual).max() <= MAX_TOLERANCE * own.largest:
                return own.largest
        raise ConfigError(
            f"[audit]: the last bits of the model change a reply by more than {MAX_TOLERANCE:.0%}, "
            "so that honest hosts disagree: must have fewer [local] steps, a smaller learning "
            "rate or scaled features, and no dropout with local steps"
        )

    def read(self, case: Case) -> Payload:
        """Decode the reply; raises MessageError if the server rejects it."""
        compressor, width = self._compressor(case), self._prepared.width
        mask = mask_for(compressor, width, case.assignment.mask_key(0))
        payload = compressor.read(case.sent.values, case.sent.indices, width, mask)
        payload.check(width)
        largest = float(np.abs(payload.values).max(initial=0))
        if not largest <= float(np.finfo(self._prepared.dtype).max):
            raise MessageError("values that are not finite")
        return payload

    def _compare_exactly(self, case: Case, own: _Computed, scale: float) -> Verdict:
        """The first test alone; also of huge vectors, which a device's own state can cause."""
        honest = self._compress(case, own)
        expected = dense(honest, own.residual)
        if _has_bytes(honest, case.sent):
            if case.sent.after in (b"", state_digest(self._state_after(own, honest))):
                return Verdict(scale)
            return Verdict(scale, _OTHER_STATE, expected=expected)
        try:
            reason = _describe(dense(self.read(case), expected), expected)
        except MessageError as error:
            reason = f"its reply is invalid: {error}"
        return Verdict(scale, reason, expected=expected)

    def _compare(self, case: Case, own: _Computed, honest: Payload, scale: float) -> Verdict:
        """The second and the third test."""
        expected, tolerance = dense(honest, own.residual), 2 * self._rounding * scale
        try:
            payload = self.read(case)
        except MessageError as error:
            if not np.abs(own.residual).max() < _HUGE:
                return Verdict(scale)
            return Verdict(scale, f"its reply is invalid: {error}", tolerance, expected)
        after, compressor = self._state_after(own, payload), self._compressor(case)
        # Sums with the state are rounded, too. Limited, since a device can inflate its state.
        used = list(_results(own).values())
        if case.after is not None:
            used.append(dense(payload, expected))
        of_state = 8 * np.finfo(expected.dtype).eps * sum(map(np.abs, used))
        of_state = np.fmin(of_state, MAX_TOLERANCE * scale)
        nearby, bound = self._nearby(case, _SHIFT), tolerance
        while True:
            allowed = tolerance + of_state
            if not could_give(
                compressor, own.residual, allowed, payload, lambda: self._draws(case)
            ):
                reason = _describe(dense(payload, expected), expected)
            elif case.after is None:
                needs_after = bool(case.sent.after) and state_digest(after) != case.sent.after
                return Verdict(scale, tolerance=tolerance, needs_after=needs_after)
            elif _is_near(case.after, after, allowed):
                return Verdict(scale, tolerance=tolerance)
            else:
                reason = _OTHER_STATE
            if (other := next(nearby, None)) is None:
                return Verdict(scale, reason, tolerance, expected)
            if not other.largest < _HUGE:
                return Verdict(scale)
            moved = _excess(_results(other), _results(own), of_state)
            tolerance = max(tolerance, bound + _MARGIN * min(moved, scale))

    def _compute(self, case: Case) -> _Computed:
        state: StateVectors = {**(case.before or {}), **case.known}
        local = device_gradient(self._groups[case.device], case.assignment, state)
        residual, state = self._estimator.residual(*self._estimator.update(local, state))
        return _Computed(residual, state, float(np.abs(local.gradient).max()))

    def _nearby(self, case: Case, shift: int) -> Iterator[_Computed]:
        """Compute the reply at models with other last bits."""
        rng = run_generator(self._prepared.experiment.seed, Stream.LAST_BITS, case.assignment.round)
        last = {**(case.before or {}), **case.known}.get(LAST_MODEL)
        for _ in range(_DIRECTIONS):
            states = [case.known] * 2
            if last is not None:
                states = [{**case.known, LAST_MODEL: each} for each in _shifted(last, shift, rng)]
            models = _shifted(case.assignment.model, shift, rng)
            for model, known in zip(models, states, strict=True):
                assignment = replace(case.assignment, model=model)
                yield self._compute(replace(case, assignment=assignment, known=known))

    def _compressor(self, case: Case) -> Compressor:
        compressor = self._prepared.experiment.compressor
        return compressors_for(self._estimator, compressor, case.assignment)[0]

    def _draws(self, case: Case) -> Draws:
        return self._groups[case.device].draws(case.assignment)[0]

    def _compress(self, case: Case, own: _Computed) -> Payload:
        return self._compressor(case).compress(own.residual, self._draws(case))

    def _state_after(self, own: _Computed, payload: Payload) -> StateVectors:
        state = self._estimator.commit(own.residual, dense(payload, own.residual), own.state)
        return private_state(self._estimator, state)


def unlike_host_risk(prepared: Prepared) -> str | None:
    """The reason why an honest host with other arithmetic could fail an audit, or None."""
    experiment = prepared.experiment
    if experiment.local.optimizer is not None:
        return "[local] optimizer amplifies rounding"
    if getattr(prepared.objective, "draws_randomly", False):
        return "the network draws random numbers, which may differ between builds"
    if getattr(prepared.objective, "has_short_floats", False):
        return "the network computes with fewer than 32 bits, and rounds too coarsely"
    if type(experiment.estimator) not in ESTIMATORS.builtin.values():
        return "the effect of rounding on a plug-in [estimator] is unknown"
    if not is_built_in(experiment.compressor):
        return "the effect of rounding on a plug-in [compressor] is unknown"
    return None


def _has_bytes(payload: Payload, sent: SentReply) -> bool:
    # Views are compared number by number, which takes much longer than to copy them.
    return payload.index_bytes == sent.indices and bytes(payload.value_bytes) == bytes(sent.values)


def _results(computed: _Computed) -> StateVectors:
    """The vectors that depend on gradients."""
    state = {name: vector for name, vector in computed.state.items() if name != LAST_MODEL}
    return state | {"": computed.residual}


def _is_near(sent: StateVectors, own: StateVectors, allowed: Vector) -> bool:
    # The model must be exact: with a huge one a device could widen its tolerance in every round.
    has_model = np.array_equal(sent.get(LAST_MODEL, ()), own.get(LAST_MODEL, ()))
    return has_model and sent.keys() == own.keys() and _excess(sent, own, allowed) <= 0


def _excess(one: StateVectors, other: StateVectors, allowed: Vector) -> float:
    """The most by which a coordinate differs more than is allowed."""
    return max(
        (float((np.abs(one[name] - other[name]) - allowed).max()) for name in one), default=0
    )


def _shifted(model: Vector, shift: int, rng: Generator) -> tuple[Vector, Vector]:
    """Two models on opposite sides of this one, `shift` units of the last place away.

    The steps add up to 0: the sum of a network's bits is the seed of its dropout.
    """
    bits, magnitudes = model.view(f"i{model.itemsize}"), np.abs(model)
    movable = rng.permutation(np.flatnonzero((magnitudes > 1 / _HUGE) & (magnitudes < _HUGE)))
    steps, half = np.zeros_like(bits), max(len(movable) // 2, 1)
    steps[movable[:half]], steps[movable[half : 2 * half]] = shift, -shift
    return (bits + steps).view(model.dtype), (bits - steps).view(model.dtype)


def _describe(sent: Vector, honest: Vector) -> str:
    """The difference between two decoded replies in words."""
    if not sent.any():
        return "its reply is all zeros, and the honest one is not"
    if not honest.any():
        return "its reply is not all zeros, as the honest one is"
    sent, honest = sent.astype(np.float64), honest.astype(np.float64)
    factor, length = float(sent @ honest / (honest @ honest)), np.hypot.reduce
    if length(sent - factor * honest) < 1e-3 * length(sent) and abs(factor - 1) > 0.01:
        return f"its reply is {factor:.4g} times the honest one"
    distance = length(sent - honest) / length(honest)
    if distance > 9:
        return f"its reply is {length(sent) / length(honest):.3g} times as long as the honest one"
    return f"its reply differs from the honest one by {100 * distance:.3g} % of that one's length"
