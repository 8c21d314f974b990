"""The contract of every gradient estimator."""

import zlib
from collections.abc import Iterator
from dataclasses import fields
from typing import Any

import numpy as np
import pytest
from numpy.typing import NDArray
from support.expected_errors import raises
from support.samples import fresh_rng, name_of

from comlad.algorithms.estimators import (
    ESTIMATORS,
    LAST_MODEL,
    CompressionBounds,
    Estimator,
    LocalGradient,
    Plain,
    ServerContext,
    StateVectors,
    fingerprint,
)
from comlad.rounds.stages.method import StateLayout

ESTIMATORS_TO_TRY: list[dict[str, Any]] = [
    {"kind": "plain"},
    {"kind": "ef14"},
    {"kind": "ef14", "decay": 0.5},
    {"kind": "ef14", "into": "model"},
    {"kind": "ef21"},
    {"kind": "ef21", "start": "warm"},
    {"kind": "ef21-sgdm"},
    {"kind": "ef21-sgdm", "eta": 1.0, "start": "warm"},
    {"kind": "byz-dm21"},
    {"kind": "byz-vr-dm21"},
    {"kind": "byz-vr-dm21", "eta": 0.5, "start": "warm"},
    {"kind": "byz-vr-marina"},
    {"kind": "byz-dasha-page"},
    {"kind": "byz-dasha-page", "probability": 0.5, "eta": 1.0},
    {"kind": "diana"},
    {"kind": "momentum"},
    {"kind": "rosdhb"},
]
SIZE = 4


def test_has_a_sample_of_every_kind() -> None:
    assert {table["kind"] for table in ESTIMATORS_TO_TRY} == set(ESTIMATORS.builtin)


def estimator_of(table: dict[str, Any]) -> Estimator:
    return ESTIMATORS.read(table).resolved(CompressionBounds("some", batch_fraction=0.25))


def local_gradient(
    estimator: Estimator,
    state: StateVectors,
    round: int,
    full_round: bool,
    dtype: type[np.floating[Any]] = np.float64,
) -> LocalGradient:
    """Random read-only vectors, as the estimator would receive them in this round."""
    gradient, at_last_model, model = fresh_rng(round).normal(0, 1, (3, SIZE)).astype(dtype)
    for vector in (gradient, at_last_model, model):
        vector.flags.writeable = False
    both = estimator.uses_last_model and LAST_MODEL in state and not full_round
    return LocalGradient(model, gradient, at_last_model if both else None, full_round)


def run_rounds(
    estimator: Estimator, rounds: int = 5, dtype: type[np.floating[Any]] = np.float64
) -> Iterator[tuple[NDArray[np.float64], StateVectors, StateVectors]]:
    """The estimate, the device's state and the server's after each round.

    The compressor sets two coordinates to zero.
    """
    device: StateVectors = {}
    server: StateVectors = {}
    previous: NDArray[np.float64] | None = None
    for round in range(rounds):
        full_round = bool(estimator.full_round_probability) and round % 3 == 0
        local = local_gradient(estimator, device, round, full_round, dtype)
        target, device = estimator.update(local, device)
        residual, device = estimator.residual(target, device)
        decoded = residual.copy()
        if not estimator.sends_uncompressed(full_round, first=round == 0):
            decoded[:2] = 0
        decoded.flags.writeable = False
        device = estimator.commit(residual, decoded, device)
        context = ServerContext(full_round, previous)
        previous, server = estimator.reconstruct(decoded, server, context)
        yield previous, device, server


@pytest.mark.parametrize("table", ESTIMATORS_TO_TRY, ids=name_of)
class TestEveryEstimator:
    def test_keeps_repeatable_vectors_of_the_declared_number_and_the_gradients_type(
        self, table: dict[str, Any]
    ) -> None:
        estimator = estimator_of(table)

        rounds = list(run_rounds(estimator, dtype=np.float32))

        again = run_rounds(estimator, dtype=np.float32)
        for (estimate, device, server), (repeated, _, _) in zip(rounds, again, strict=True):
            assert estimate.shape == (SIZE,)
            assert np.isfinite(estimate).all()
            assert estimate.tobytes() == repeated.tobytes()
            arrays = [estimate, *device.values(), *server.values()]
            assert {array.dtype for array in arrays} == {np.dtype(np.float32)}
        sizes = [(len(server), len(device)) for _, device, server in rounds]
        assert tuple(map(max, zip(*sizes, strict=True))) == estimator.state_size
        assert StateLayout(estimator, None).is_stateful == any(estimator.state_size)

    def test_does_not_change_the_states_it_is_given(self, table: dict[str, Any]) -> None:
        estimator = estimator_of(table)
        *_, (_, device, server) = run_rounds(estimator)
        copies = [{name: v.copy() for name, v in state.items()} for state in (device, server)]

        target, state = estimator.update(local_gradient(estimator, device, 9, False), device)
        residual, state = estimator.residual(target, state)
        estimator.commit(residual, residual, state)
        estimator.reconstruct(residual, server, ServerContext(previous=np.ones(SIZE)))

        for state, copy in zip((device, server), copies, strict=True):
            assert state.keys() == copy.keys()
            assert all(state[name].tobytes() == copy[name].tobytes() for name in copy)

    def test_recovers_a_device_from_the_server_state(self, table: dict[str, Any]) -> None:
        estimator = estimator_of(table)
        *_, (_, _, server) = run_rounds(estimator)

        state = estimator.recover(server, np.ones(SIZE))

        target, state = estimator.update(local_gradient(estimator, state, 9, False), state)
        residual, state = estimator.residual(target, state)
        device = estimator.commit(residual, residual, state)
        _, server = estimator.reconstruct(residual, server, ServerContext(previous=np.ones(SIZE)))
        for name in estimator.replicated:
            assert device[name].tobytes() == server[name].tobytes()


def test_is_read_back_as_written_with_every_parameter_once_resolved() -> None:
    for table in ESTIMATORS_TO_TRY:
        resolved: Any = estimator_of(table)

        for estimator in (ESTIMATORS.read(table), resolved):
            assert ESTIMATORS.read(ESTIMATORS.write(estimator)) == estimator
        parameters = {field.name for field in fields(resolved)}
        assert ESTIMATORS.write(resolved).keys() - {"kind"} == parameters


@pytest.mark.parametrize("kind", ["momentum", "rosdhb"])
@pytest.mark.parametrize("momentum", [-0.1, 1.0])
def test_refuses_a_momentum_outside_0_to_1(kind: str, momentum: float) -> None:
    with raises("invalid-value", "momentum"):
        ESTIMATORS.read({"kind": kind, "momentum": momentum})


@pytest.mark.parametrize("decay", [-0.1, 1.1])
def test_refuses_a_decay_outside_0_to_1(decay: float) -> None:
    with raises("invalid-value", "decay"):
        ESTIMATORS.read({"kind": "ef14", "decay": decay})


class TestFingerprint:
    def test_is_the_crc_of_all_named_vectors(self) -> None:
        state = {"a": np.arange(3.0), "b": np.ones(3)}

        expected = zlib.crc32(np.array([0, 1, 2, 1, 1, 1], "<f8").tobytes())
        assert fingerprint(state, ("a", "b")) == expected

    def test_has_the_float_type_of_the_vectors(self) -> None:
        vector = np.array([0.1, 0.2], np.float32)

        expected = zlib.crc32(vector.astype("<f4").tobytes())
        assert fingerprint({"a": vector}, ("a",)) == expected
        assert fingerprint({"a": vector.astype(">f4")}, ("a",)) == expected

    def test_is_none_if_a_vector_is_missing(self) -> None:
        assert fingerprint({}, ("a",)) is None


def test_plain_sends_the_gradient_itself() -> None:
    vector = fresh_rng().normal(0, 1, SIZE)

    target, _ = Plain().update(LocalGradient(np.zeros(SIZE), vector), {})
    residual, _ = Plain().residual(target, {})
    estimate, _ = Plain().reconstruct(residual, {}, ServerContext())

    assert estimate.tobytes() == vector.tobytes()


@pytest.mark.parametrize("kind", ["byz-dm21", "byz-vr-dm21", "ef21-sgdm"])
@pytest.mark.parametrize("eta", [0.0, -0.1, 1.1])
def test_refuses_an_eta_outside_0_to_1(kind: str, eta: float) -> None:
    with raises("invalid-value", "eta"):
        ESTIMATORS.read({"kind": kind, "eta": eta})


class TestTheFirstMomentum:
    """Variance reduction removes the momentum's lag behind a moving model."""

    def errors(self, kind: str, drift: float, rounds: int = 120) -> NDArray[np.float64]:
        """v_i − ∇f_i of many devices, each with f_i(x) = ‖x‖²/2 and noise of variance 1."""
        rng = fresh_rng()
        devices = 4000
        eta = 0.05
        estimator = ESTIMATORS.read({"kind": kind, "eta": eta, "start": "warm"})
        state: StateVectors = {}
        model = np.zeros(devices)  # a coordinate each
        for round in range(rounds):
            noise = rng.normal(0, 1, devices)
            model = np.full(devices, drift * round)
            at_last_model = None
            if estimator.uses_last_model and LAST_MODEL in state:
                at_last_model = state[LAST_MODEL] + noise
            _, state = estimator.update(LocalGradient(model, model + noise, at_last_model), state)
        return state["momentum"] - model

    @pytest.mark.parametrize("kind", ["byz-dm21", "byz-vr-dm21"])
    def test_has_variance_eta_over_two_minus_eta_at_a_fixed_model(self, kind: str) -> None:
        errors = self.errors(kind, drift=0.0)

        assert errors.var() == pytest.approx(0.05 / 1.95, rel=0.1)
        assert abs(errors.mean()) < 0.01

    def test_has_no_lag_with_variance_reduction(self) -> None:
        errors = self.errors("byz-vr-dm21", drift=1.0)

        assert (errors**2).mean() == pytest.approx(0.05 / 1.95, rel=0.1)

    def test_lags_without_variance_reduction(self) -> None:
        errors = self.errors("byz-dm21", drift=1.0)

        # On average it is the gradient of 1/η − 1 rounds ago.
        assert errors.mean() == pytest.approx(-(1 / 0.05 - 1), rel=0.01)
