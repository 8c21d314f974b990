"""Recompute one reply, and decide whether an honest device could have sent it.

A host with the server's arithmetic must pass the first of three tests. A host that may round
differently (see `_comparison`) must pass any one of them:

1. It has exactly the bytes that the server computes.
2. It comes from a vector within 2τ of the server's, where τ is the rounding bound times S.
3. The same with a measured tolerance: the distance that the server's own vector moves when the
   model is perturbed by a few units in the last place. This covers effects that no bound does, such
   as a ReLU input that hosts round to opposite sides of 0, or local steps that amplify rounding.
"""

from collections.abc import Container, Iterator
from dataclasses import replace
from itertools import islice
from typing import NamedTuple, cast

import numpy as np
from numpy.random import Generator

from comlad.audit._commitments import Case, SentReply, private_state, state_digest
from comlad.audit._comparison import could_give, dense
from comlad.audit._settings import MAX_TOLERANCE
from comlad.compression import Compressor, Draws, Payload, mask_for, read_all
from comlad.errors import ConfigError, MessageError
from comlad.estimators import LAST_MODEL, StateVectors, Vector
from comlad.method import Method
from comlad.rng import RandomStream, device_key, run_generator
from comlad.rounds import DeviceGroup, DeviceRound, ServerState, plan_round, run_devices

# The third test moves the parameters by `_SHIFT` units in the last place, far more than hosts
# differ, along `_DIRECTIONS` directions and their opposites. It allows `_MARGIN` times the effect.
_SHIFT = 256
_DIRECTIONS = 4
_MARGIN = 4
# Beyond this magnitude the run has diverged, and one host may overflow where another does not.
_HUGE = 1e30
_WRONG_STATE = "it committed to an estimator state that does not follow from its reply"


class Verdict(NamedTuple):
    scale: float  # S, the largest coordinate of all gradients that the server has computed
    reason: str = ""  # the fault in the reply; empty if it passed
    tolerance: float = 0.0  # the difference that was allowed in a coordinate, if one was needed
    expected: Vector | None = None  # the honest reply, decoded, if the audit failed; shape (width,)
    needs_after: bool = False  # the audit must be repeated with the state after the reply


class _Computed(NamedTuple):
    """The server's own run of one device: its input to the compressor, and its payload."""

    run: DeviceRound
    residual: Vector
    payload: Payload
    largest: float  # the largest gradient coordinate

    def state_after(self, payload: Payload) -> StateVectors:
        return private_state(self.run.method.estimator, self.run.state_after(0, payload))


class Verifier:
    """Verifies the replies to a method. It must be used by one thread at a time.

    The `heterogeneous` devices may round differently (default: all). With a local optimizer none
    may, because AdamW turns a rounding error into a full step.
    """

    def __init__(self, method: Method, heterogeneous: Container[int] | None = None) -> None:
        self._method = method
        self._rounding = method.local.rounding
        self._is_exact = method.state.has_optimizer
        devices = range(method.device_count)
        self._heterogeneous = devices if heterogeneous is None else heterogeneous
        self._groups = [DeviceGroup(method, (i,), (device_key(method.seed, i),)) for i in devices]

    @np.errstate(all="ignore")
    def verify(self, case: Case, scale: float) -> Verdict:
        """Audit a reply; `scale` is S after the earlier audits."""
        sent = case.sent
        if not case.has_committed_states():
            return Verdict(scale, "the estimator state that it sent differs from its commitment")
        try:
            own = self._compute(case)
        except KeyError as error:
            if case.before is None:
                raise
            return Verdict(scale, f"its estimator state lacks the vector {error}")
        scale = max(scale, own.largest) if own.largest < _HUGE else scale
        honest = own.payload
        if _has_bytes(honest, sent) and (
            not sent.after or state_digest(own.state_after(honest)) == sent.after
        ):
            return Verdict(scale)
        expected = dense(honest, own.residual)
        # An exact comparison applies even to huge vectors, which a forged state can cause.
        if self._is_exact or case.device not in self._heterogeneous:
            return Verdict(scale, self._difference(case, honest, expected), expected=expected)
        return self._compare(case, own, expected, scale) if own.largest < _HUGE else Verdict(scale)

    @np.errstate(all="ignore")
    def state_after(self, case: Case) -> StateVectors:
        """The private state that follows from an accepted reply and the state before it."""
        return self._compute(case).state_after(self.read(case))

    @np.errstate(all="ignore")
    def first_scale(self, initial: ServerState) -> float:
        """Return S near x_0; raises ConfigError if a reply there cannot be reproduced."""
        assignment = plan_round(self._method, initial).assignment_for([0])
        model = assignment.model.copy()
        model[model == 0] = 2.0**-20  # 0 cannot be perturbed relatively
        case = Case(0, replace(assignment, model=model), SentReply(b"", b""), {})
        own = self._compute(case)
        again = self._compute(case).payload
        if not _has_bytes(own.payload, SentReply(again.value_bytes, again.index_bytes)):
            message = (
                "[audit] requires deterministic updates, but computing the same reply twice gave "
                "different results; remove the unseeded randomness, or remove [audit]"
            )
            raise ConfigError(message, key="audit", code="conflict")
        if self._is_exact or not own.largest < _HUGE:
            return 0.0
        # One stable trial is enough: a single jump of a gradient is no reason to refuse.
        for other in islice(self._nearby(case, 4 if model.itemsize == 4 else 2**10), 4):
            if np.abs(other.residual - own.residual).max() <= MAX_TOLERANCE * own.largest:
                return own.largest
        message = (
            f"[audit] would accuse honest hosts, because rounding errors change a reply by more "
            f"than {MAX_TOLERANCE:.0%}; use fewer [local] steps, a smaller learning rate or "
            "standardized features, and no dropout with local steps"
        )
        raise ConfigError(message, key="audit", code="conflict")

    def read(self, case: Case) -> Payload:
        """Decode the reply; raises MessageError if the server rejects it."""
        compressor = self._compressor(case)
        width = self._method.width
        mask = mask_for(compressor, width, case.assignment.mask_key(0))
        (payload,) = read_all(compressor, [(case.sent.values, case.sent.indices)], width, [mask])
        largest = float(np.abs(payload.values).max(initial=0))  # the limit may overflow its type
        if not largest <= float(np.finfo(self._method.dtype).max):
            raise MessageError("its values are not finite", key="values", code="not-finite")
        return payload

    def _difference(self, case: Case, honest: Payload, expected: Vector) -> str:
        """The reason why a reply fails the first test."""
        if _has_bytes(honest, case.sent):
            return _WRONG_STATE
        try:
            return _describe_difference(dense(self.read(case), expected), expected)
        except MessageError as error:
            return f"its reply is invalid: {error}"

    def _compare(self, case: Case, own: _Computed, expected: Vector, scale: float) -> Verdict:
        """Apply the second and the third test."""
        tolerance = 2 * self._rounding * scale
        try:
            payload = self.read(case)
        except MessageError as error:
            if not np.abs(own.residual).max() < _HUGE:
                return Verdict(scale)
            return Verdict(scale, f"its reply is invalid: {error}", tolerance, expected)
        after = own.state_after(payload)
        compressor = self._compressor(case)
        # Sums with the state are rounded too. The cap keeps an inflated state from helping.
        used = list(_results(own).values())
        if case.after is not None:
            used.append(dense(payload, expected))
        of_state = 8 * np.finfo(expected.dtype).eps * sum(map(np.abs, used))
        of_state = np.fmin(of_state, MAX_TOLERANCE * scale)
        nearby = self._nearby(case, _SHIFT)
        bound = tolerance

        def draws() -> Draws:
            return self._groups[case.device].draws(case.assignment, [0])[0]

        while True:
            allowed = tolerance + of_state
            if not could_give(compressor, own.residual, allowed, payload, draws):
                reason = _describe_difference(dense(payload, expected), expected)
            elif case.after is None:
                needs_after = bool(case.sent.after) and state_digest(after) != case.sent.after
                return Verdict(scale, tolerance=tolerance, needs_after=needs_after)
            elif _is_near(case.after, after, allowed):
                return Verdict(scale, tolerance=tolerance)
            else:
                reason = _WRONG_STATE
            if (other := next(nearby, None)) is None:
                return Verdict(scale, reason, tolerance, expected)
            if not other.largest < _HUGE:
                return Verdict(scale)
            moved = _excess(_results(other), _results(own), of_state)
            tolerance = max(tolerance, bound + _MARGIN * min(moved, scale))

    def _compute(self, case: Case) -> _Computed:
        state = {**(case.before or {}), **case.known}
        run = run_devices(self._groups[case.device], case.assignment, [state])
        residual = cast("Vector", run.residuals[0])
        payload = cast("Payload", run.payloads[0])
        return _Computed(run, residual, payload, float(np.abs(run.gradients[0].gradient).max()))

    def _nearby(self, case: Case, shift: int) -> Iterator[_Computed]:
        """Recompute the reply at slightly perturbed models."""
        rng = run_generator(self._method.seed, RandomStream.ROUNDING_PROBES, case.assignment.round)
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
        plan = case.assignment
        return self._method.compressors(plan.full_round, plan.starts_fresh())[0]


def _has_bytes(payload: Payload, sent: SentReply) -> bool:
    # Memoryviews are compared element by element, which is much slower than copying them.
    return payload.index_bytes == sent.indices and bytes(payload.value_bytes) == bytes(sent.values)


def _results(computed: _Computed) -> StateVectors:
    """The vectors that depend on gradients."""
    state = {name: vector for name, vector in computed.run.pending[0].items() if name != LAST_MODEL}
    return state | {"": computed.residual}


def _is_near(sent: StateVectors, own: StateVectors, allowed: Vector) -> bool:
    # The model must be exact: with a huge one a device could widen its tolerance in every round.
    has_model = np.array_equal(sent.get(LAST_MODEL, ()), own.get(LAST_MODEL, ()))
    return has_model and sent.keys() == own.keys() and _excess(sent, own, allowed) <= 0


def _excess(one: StateVectors, other: StateVectors, allowed: Vector) -> float:
    """The largest amount by which the difference in a coordinate exceeds `allowed`."""
    excesses = (np.abs(one[name] - other[name]) - allowed for name in one)
    return max((float(each.max()) for each in excesses), default=0)


def _shifted(model: Vector, shift: int, rng: Generator) -> tuple[Vector, Vector]:
    """Two models on opposite sides of this one, `shift` units in the last place away.

    The shifts sum to 0, because the sum of a network's bit patterns seeds its dropout.
    """
    bits = model.view(f"i{model.itemsize}")
    magnitudes = np.abs(model)
    movable = rng.permutation(np.flatnonzero((magnitudes > 1 / _HUGE) & (magnitudes < _HUGE)))
    steps = np.zeros_like(bits)
    half = max(len(movable) // 2, 1)
    steps[movable[:half]] = shift
    steps[movable[half : 2 * half]] = -shift
    return (bits + steps).view(model.dtype), (bits - steps).view(model.dtype)


def _describe_difference(sent: Vector, honest: Vector) -> str:
    if not sent.any():
        return "its reply is all zeros, but the honest one is not"
    if not honest.any():
        return "the honest reply is all zeros, but its reply is not"
    sent = sent.astype(np.float64)
    honest = honest.astype(np.float64)
    factor = float(sent @ honest / (honest @ honest))
    norm = np.hypot.reduce
    if norm(sent - factor * honest) < 1e-3 * norm(sent) and abs(factor - 1) > 0.01:
        return f"its reply is {factor:.4g} times the honest one"
    distance = norm(sent - honest) / norm(honest)
    if not distance:
        return "its reply has the honest values, but not the honest bytes"
    if distance > 9:
        return f"its reply has {norm(sent) / norm(honest):.3g} times the norm of the honest one"
    return f"its reply differs from the honest one by {100 * distance:.3g}% in norm"
