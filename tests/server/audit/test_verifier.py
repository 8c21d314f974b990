"""The verdict on one reply: no honest device is accused, and a small attack is caught."""

import os
import platform
import sys
from collections.abc import Callable, Container
from dataclasses import replace
from pathlib import Path
from typing import Any, cast

import numpy as np
import pytest
from support.audit_samples import auditor_of, finish
from support.expected_errors import raises
from support.samples import FLOAT64, fresh_rng, small
from support.tools.audit_trials import audit_different_host

from comlad.algorithms.compression import encode_indices
from comlad.algorithms.compression._intervals import ROUNDING_ULPS
from comlad.errors import MessageError
from comlad.rounds.device import run_devices
from comlad.rounds.plan import ServerState
from comlad_cli.engines.inprocess.simulation import Simulation
from comlad_server.audit.comparison import why_tolerance_is_unsafe
from comlad_server.audit.evidence import Case, SentReply
from comlad_server.audit.verifier import AuditVerdict, Verifier
from comlad_server.setup.prepared import PreparedRun
from comlad_server.training.round import plan_round
from comlad_server.training.session import Session

on_x86 = pytest.mark.skipif(
    platform.machine() != "x86_64",
    reason="NOT APPLICABLE: other CPU types are simulated on x86-64 only",
)

MODEL = np.arange(1.0, 7)
GRADIENT = np.array([1, -4, 2, 0.5, -1, 0])
TOP_2 = {"kind": "top-k", "keep": 2}
BIASED = {"kind": "plain", "biased": True}


def honest(**changes: Any) -> PreparedRun:
    tables = {"devices": {"count": 3}, "compressor": FLOAT64, "audit": {"per_round": 3}}
    return small(**dict.fromkeys(("attack", "coding", "aggregator")) | tables | changes)


def second_reply(prepared: PreparedRun) -> Case:
    """The audited reply of device 0 in round 1."""
    simulation = Simulation(prepared)
    finish(simulation, until=2)
    case, _ = auditor_of(simulation).audit.verdicts[0]
    return case


def with_vector(case: Case, vector: Any) -> Case:
    return replace(case, sent=SentReply(vector.tobytes(), b""))


@pytest.mark.long
@on_x86
@pytest.mark.parametrize(
    ("rounds", "every", "replies"),
    [(3, 3, 200), pytest.param(30, 1, 5_000, marks=pytest.mark.long)],
)
def test_accuses_no_host_with_other_arithmetic(rounds: int, every: int, replies: int) -> None:
    python = os.environ.get("OLDEST_PYTHON", sys.executable)  # as .ci/run long sets it

    counts = audit_different_host(rounds, every=every, python=python)

    assert counts["replies"] >= replies
    assert counts["unequal"] > replies / 5
    assert counts["accused"] == 0


@on_x86
@pytest.mark.long
def test_accuses_no_such_host_of_other_problems_and_codes() -> None:
    counts = audit_different_host(20, suite="problems")

    assert (counts["experiments"], counts["accused"]) == (6, 0)


@on_x86
@pytest.mark.long
@pytest.mark.torch
@pytest.mark.parametrize(("suite", "rounds"), [("networks", 1), ("images", 6)])
def test_accuses_no_such_host_of_a_network(suite: str, rounds: int) -> None:
    counts = audit_different_host(rounds, suite=suite)

    assert counts["unequal"] > 50
    assert counts["accused"] == 0


@pytest.mark.parametrize(("factor", "is_wrong"), [(1 + 1e-15, False), (1 + 1e-10, True)])
def test_tells_rounding_from_a_small_attack(factor: float, is_wrong: bool) -> None:
    case = second_reply(prepared := honest())
    changed = with_vector(case, factor * np.frombuffer(case.sent.values))

    assert bool(Verifier(prepared.method).verify(changed, 0).reason) == is_wrong


def test_allows_the_other_side_of_a_jump(monkeypatch: pytest.MonkeyPatch) -> None:
    case = second_reply(prepared := honest())
    edge = case.assignment.model[0]

    def verdict(jump_at: float, sent: float) -> str:
        def gradients(_: object, model: Any, __: object) -> Any:
            return np.full((1, 6), 1 + 0.01 * (model[0] > jump_at))

        monkeypatch.setattr(type(prepared.objective), "gradients", gradients)
        return Verifier(prepared.method).verify(with_vector(case, np.full(6, sent)), 0).reason

    assert not verdict(edge, 1.01)
    assert "1.5 times" in verdict(edge, 1.5)
    assert verdict(edge + 1e-6, 1.01)


def test_accuses_nobody_in_a_run_that_has_diverged() -> None:
    case = second_reply(prepared := honest())
    case = with_vector(case, np.full(6, np.inf))
    diverged = replace(case, assignment=replace(case.assignment, model=np.full(6, 1e300)))

    assert "invalid" in Verifier(prepared.method).verify(case, 0).reason
    assert not Verifier(prepared.method).verify(diverged, 0).reason


def test_rejects_an_infinite_value_of_a_narrower_type() -> None:
    case = second_reply(prepared := honest(compressor={"kind": "identity", "dtype": "float32"}))

    with raises("not-finite", "values", MessageError):
        Verifier(prepared.method).read(with_vector(case, np.full(6, np.inf, np.float32)))


@pytest.mark.parametrize("cause", ["randomness", "rounding"])
def test_refuses_replies_that_cannot_be_repeated(
    cause: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    prepared = honest()
    rng = fresh_rng()

    def gradients(_: object, model: Any, __: object) -> Any:
        return rng.random((1, 6)) if cause == "randomness" else np.sin(1e20 * model[None])

    monkeypatch.setattr(type(prepared.objective), "gradients", gradients)
    with raises("conflict", "audit") as caught:
        Session(prepared)

    assert cause in str(caught.value)


@pytest.mark.long
@pytest.mark.torch
def test_keeps_the_dropout_of_a_reply_while_it_measures_rounding(tmp_path: Path) -> None:
    text = (
        "from torch.nn import *\ndef net(): return Sequential(Flatten(),Dropout(),Linear(64, 10))"
    )
    (tmp_path / "dropping.py").write_text(text)
    problem = {"kind": "torch", "model": f"{tmp_path}/dropping.py:net", "data": "digits"}
    case = second_reply(prepared := honest(problem=problem))
    changed = with_vector(case, np.float32(1.01) * np.frombuffer(case.sent.values, np.float32))

    assert Verifier(prepared.method).verify(changed, 0).reason
    assert why_tolerance_is_unsafe(prepared.method)


class GivenGradient:
    """Verifies the dense replies of a problem whose gradient is any function of the model."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self.prepared = honest()
        self.rounding = self.prepared.method.local.rounding
        self.gradient: Callable[[Any], Any] = lambda _: GRADIENT
        self.models: list[Any] = []  # of all recomputations
        patch.setattr(type(self.prepared.objective), "gradients", self._gradients)

    def verify(
        self,
        sent: Any,
        scale: float = 0,
        heterogeneous: Container[int] | None = None,
        model: Any = MODEL,
    ) -> AuditVerdict:
        method = self.prepared.method
        assignment = plan_round(method, ServerState(0, model)).assignment_for([1])
        case = Case(1, assignment, SentReply(np.asarray(sent, float).tobytes(), b""))
        return Verifier(method, heterogeneous).verify(case, scale)

    def first_scale(self, model: Any = MODEL) -> float:
        return Verifier(self.prepared.method).first_scale(ServerState(0, model))

    def _gradients(self, model: Any, _: object) -> Any:
        self.models.append(model.copy())
        return np.array([self.gradient(model)], float)


@pytest.fixture
def given(monkeypatch: pytest.MonkeyPatch) -> GivenGradient:
    return GivenGradient(monkeypatch)


def when_moved(gradient: Any) -> Callable[[Any], Any]:
    """`GRADIENT` at `MODEL`, and this gradient at any other model."""
    return lambda model: GRADIENT if np.array_equal(model, MODEL) else gradient


@pytest.mark.parametrize(("scale", "new_scale"), [(1, 4), (50, 50)])
def test_allows_twice_the_rounding_bound_of_the_largest_gradient_so_far(
    given: GivenGradient, scale: float, new_scale: float
) -> None:
    tolerance = 2 * given.rounding * new_scale
    direction = np.array([0, 0, 0, 0, 0, tolerance])

    exact, near, far = (given.verify(GRADIENT + size * direction, scale) for size in (0, 0.9, 1.1))

    assert exact == AuditVerdict(new_scale, is_exact=True)
    assert near == AuditVerdict(new_scale, tolerance=tolerance)
    assert (far.scale, far.tolerance, far.is_exact) == (new_scale, tolerance, False)
    assert far.reason
    assert np.array_equal(cast("Any", far.expected), GRADIENT)
    assert given.verify(GRADIENT + 0.1 * direction, heterogeneous={0, 2}).reason


@pytest.mark.parametrize(("units", "is_wrong"), [(7.5, False), (8.75, True)])
def test_allows_a_few_roundings_of_each_coordinate_too(
    given: GivenGradient, units: float, is_wrong: bool
) -> None:
    sent = GRADIENT.copy()
    # The compressor's own check adds `ROUNDING_ULPS`.
    sent[1] += 4 * (2 * given.rounding + (ROUNDING_ULPS + units) * np.finfo(float).eps)

    assert bool(given.verify(sent).reason) == is_wrong


@pytest.mark.parametrize(("jump", "tolerance"), [(0.25, 1), (-0.25, 1), (100, 16)])
def test_allows_four_times_the_effect_of_a_perturbation_up_to_the_scale(
    given: GivenGradient, jump: float, tolerance: float
) -> None:
    given.gradient = when_moved(GRADIENT + jump * np.eye(6)[0])

    assert not given.verify(GRADIENT + 0.99 * tolerance).reason
    assert given.verify(GRADIENT + 1.01 * tolerance).reason


@pytest.mark.parametrize(
    "model",
    [[1, -2, 3, 4, 5, 1.5e-30], [0, 1 / 1e30, 1e30, 1, -2, 3], [0, 0, 0, 0, 0, -2]],
    ids=str,
)
def test_perturbs_the_model_in_four_directions_and_their_opposites(
    given: GivenGradient, model: list[float]
) -> None:
    original = np.array(model, float)
    movable = (abs(original) > 1.1e-30) & (abs(original) <= 6)

    given.verify(-GRADIENT, model=original)

    shifts = np.array(given.models[1:]).view(np.int64) - original.view(np.int64)
    assert len(shifts) == 8
    assert np.array_equal(shifts[::2], -shifts[1::2])
    assert not shifts[:, ~movable].any()
    # As many parameters move up as down, unless only one can move.
    half = movable.sum() // 2
    expected = [-256] * half + [256] * max(half, 1)
    assert all(sorted(shift[shift != 0]) == expected for shift in shifts[::2])


@pytest.mark.parametrize("huge", [1e30, np.inf, np.nan])
def test_a_diverged_gradient_sets_no_scale_and_accuses_only_exact_hosts(
    given: GivenGradient, huge: float
) -> None:
    diverged = np.full(6, huge)
    given.gradient = lambda _: diverged
    assert given.verify(GRADIENT, scale=2) == AuditVerdict(2)
    assert given.verify(GRADIENT, scale=2, heterogeneous=()).reason
    assert given.first_scale() == 0

    given.gradient = lambda model: diverged if np.array_equal(model, MODEL) else GRADIENT
    assert given.verify(GRADIENT, scale=2) == AuditVerdict(2)
    given.gradient = when_moved(diverged)
    assert given.verify(-GRADIENT) == AuditVerdict(4)


DIFFERS = "its reply does not have the honest bytes: the difference has the norm"


@pytest.mark.parametrize(
    ("true", "sent", "reason"),
    [
        ([3, 4], [-6, -8.001], "its reply is -2 times the honest one"),
        ([3, 4], [3.06, 4.08], "its reply is 1.02 times the honest one"),
        # The vectors are repeated three times, which multiplies each norm by √3.
        ([3, 4], [0, 0], f"{DIFFERS} 8.66, and the honest reply 8.66"),
        ([0, 0], [0, 1], f"{DIFFERS} 1.73, and the honest reply 0"),
        ([3, 4], [3.015, 4.02], f"{DIFFERS} 0.0433, and the honest reply 8.66"),
        ([5, 0], [10, 0.02], f"{DIFFERS} 8.66, and the honest reply 8.66"),
        ([5, 0], [0, 5e300], f"{DIFFERS} 8.66e+300, and the honest reply 8.66"),
        ([5, 0], [5, -0.0], f"{DIFFERS} 0, and the honest reply 8.66"),
        ([5, 0], [5, np.nan], "its reply is invalid: "),
    ],
)
def test_describes_the_difference(
    given: GivenGradient, true: list[float], sent: list[float], reason: str
) -> None:
    given.gradient = lambda _: true * 3

    assert given.verify(sent * 3, heterogeneous=()).reason.startswith(reason)


@pytest.mark.parametrize(
    ("changes", "is_stable"),
    [([0.039] * 4, True), ([1, 1, 1, 0], True), ([-0.041] * 4 + [0], False)],
)
def test_starts_if_one_of_four_perturbations_changes_the_reply_by_at_most_1_percent(
    given: GivenGradient, changes: list[float], is_stable: bool
) -> None:
    sequence = iter([0, 0, *changes])  # the reply itself is computed twice
    given.gradient = lambda _: GRADIENT + next(sequence) * np.eye(6)[0]

    if is_stable:
        assert given.first_scale() == 4
    else:
        with raises("conflict", "audit"):
            given.first_scale()


@pytest.mark.parametrize(("dtype", "shift"), [(np.float64, 1024), (np.float32, 4)])
def test_measures_the_stability_at_a_copy_of_the_model_without_zeros(
    given: GivenGradient, dtype: Any, shift: int
) -> None:
    model = np.array([0, 0, 1, 2, 3, 4], dtype)

    given.first_scale(model)

    measured, _, perturbed = given.models
    assert model.tolist() == [0, 0, 1, 2, 3, 4]
    assert measured == pytest.approx(model, abs=1e-6)
    bits = f"i{model.itemsize}"
    assert set(abs(perturbed.view(bits) - measured.view(bits))) == {shift}


def test_starts_at_a_gradient_of_zero(given: GivenGradient) -> None:
    given.gradient = lambda _: np.zeros(6)

    assert given.first_scale() == 0


def test_starts_with_a_single_device() -> None:
    method = honest(devices={"count": 1}, audit={}).method

    assert Verifier(method).first_scale(ServerState(0, MODEL)) > 0


def test_counts_the_gradients_of_the_steps_that_a_device_has_made() -> None:
    local = {"steps": 3, "learning_rate": 1e-5}
    case = second_reply(prepared := honest(coding={"load": 2}, local=local))
    verifier = Verifier(prepared.method, heterogeneous=())

    assert verifier.verify(case, 0).is_exact
    assert verifier.workload.gradients == 3 * 2
    assert verifier.verify(replace(case, assignment=case.assignment.with_steps([1], 3)), 0).reason
    assert verifier.workload.gradients == (3 + 1) * 2


def test_a_local_optimizer_allows_no_tolerance() -> None:
    local = {"steps": 2, "optimizer": {"kind": "sgd", "learning_rate": 1e-5, "stateless": True}}
    case = second_reply(prepared := honest(local=local))
    rounded = with_vector(case, np.nextafter(np.frombuffer(case.sent.values), 0))
    verifier = Verifier(prepared.method)

    assert verifier.verify(rounded, 0).reason
    assert verifier.first_scale(ServerState(0, MODEL)) == 0


def test_the_honest_values_at_different_indices_are_wrong() -> None:
    case = second_reply(prepared := honest(compressor=TOP_2, estimator=BIASED))
    first, second = (encode_indices(np.array(kept), 6) for kept in ([0, 1], [0, 2]))
    indices = second if case.sent.indices == first else first

    moved = replace(case, sent=SentReply(case.sent.values, indices))

    assert Verifier(prepared.method, heterogeneous=()).verify(moved, 0).reason


def with_huge_update(patch: pytest.MonkeyPatch, value: float) -> None:
    """Let an estimator turn the ordinary gradients into this value in all coordinates."""

    def run(*arguments: Any) -> Any:
        return run_devices(*arguments)._replace(residuals=[np.full(6, value)])

    patch.setattr("comlad_server.audit.verifier.run_devices", run)


@pytest.mark.parametrize(("update", "is_wrong"), [(9e29, True), (1e30, False)])
def test_excuses_an_invalid_reply_if_the_update_may_have_overflowed(
    given: GivenGradient, monkeypatch: pytest.MonkeyPatch, update: float, is_wrong: bool
) -> None:
    with_huge_update(monkeypatch, update)

    assert bool(given.verify(np.full(6, np.inf)).reason) == is_wrong


@pytest.mark.parametrize(("error", "is_wrong"), [(0.03, False), (0.055, True)])
def test_a_huge_update_widens_the_tolerance_by_at_most_1_percent_of_the_scale(
    given: GivenGradient, monkeypatch: pytest.MonkeyPatch, error: float, is_wrong: bool
) -> None:
    """Eight roundings of this update would be 0.0625, and the scale is 4."""
    update = 2.0**45
    with_huge_update(monkeypatch, update)
    sent = update + ROUNDING_ULPS * np.finfo(float).eps * update + error

    assert bool(given.verify(np.full(6, sent)).reason) == is_wrong


def test_reads_the_largest_finite_value_at_the_coordinates_of_the_device() -> None:
    sparse = {"kind": "random-sparsification", "keep": 2, "index": "seeded", "dtype": "float64"}
    case = second_reply(prepared := honest(compressor=sparse))
    verifier = Verifier(prepared.method)
    largest = np.full(2, np.finfo(float).max)

    saved = Case.join(0, *case.split(prepared.method.coding))

    assert verifier.verify(saved, 0).is_exact
    assert np.array_equal(verifier.read(with_vector(case, largest)).values, largest)
