"""The verdict on one reply: no honest device is accused, and a small attack is caught."""

import os
import platform
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.expected_errors import raises
from support.samples import fresh_rng, small
from tools.audit_trials import audit_different_host

from comlad.errors import MessageError
from comlad_lab.engines.inprocess import Simulation
from comlad_server.audit import Auditor, Case, SentReply, Verifier, why_tolerance_is_unsafe
from comlad_server.session import Session
from comlad_server.setup import PreparedRun

on_x86 = pytest.mark.skipif(
    platform.machine() != "x86_64",
    reason="NOT APPLICABLE: other CPU types are simulated on x86-64 only",
)


def honest(**changes: Any) -> PreparedRun:
    tables = {"devices": {"count": 3}, "audit": {"per_round": 3}}
    return small(
        **dict.fromkeys(("attack", "coding", "compressor", "aggregator")) | tables | changes
    )


def replies(prepared: PreparedRun, rounds: int) -> Iterator[Case]:
    """The audited reply of device 0 in each round."""
    simulation = Simulation(prepared)
    auditor = next(hook for hook in simulation.session.hooks if isinstance(hook, Auditor))
    for _ in range(rounds):
        simulation.run_round()
        yield auditor.audit.verdicts[0][0]


def second_reply(prepared: PreparedRun) -> Case:
    _, second = replies(prepared, 2)
    return second


def with_vector(case: Case, vector: Any) -> Case:
    return replace(case, sent=SentReply(vector.tobytes(), b""))


@pytest.mark.long
@on_x86
@pytest.mark.timeout(600)  # make audit-trials runs 130 rounds
@pytest.mark.parametrize(
    ("rounds", "every", "replies"),
    [(3, 3, 200), pytest.param(30, 1, 5_000, marks=pytest.mark.long)],
)
def test_accuses_no_host_with_other_arithmetic(rounds: int, every: int, replies: int) -> None:
    python = os.environ.get("OLDEST_PYTHON", sys.executable)  # as make long-test sets it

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
