"""A step in few coordinates overwrites the model, and no result shows it."""

from dataclasses import dataclass
from typing import Any

import pytest
from samples import payloads_for, small

from comlad.experiment import Prepared
from comlad.problems import Quadratic
from comlad.session import ClosedRound, Session

PROBLEM = {"kind": "quadratic", "dimension": 2000}
SPARSE = {
    "problem": PROBLEM,
    "compressor": {"kind": "round-robin", "keep": 10},
    "estimator": {"kind": "plain", "biased": True},
    "aggregator": {"kind": "mean"},
    "step": {"learning_rate": 0.1},
}
CASES: dict[str, dict[str, Any]] = {
    "round-robin": {},
    "turns, few bits down": {"downlink": {"bits": 2}},
    "top-k, few bits down": {"compressor": {"kind": "top-k", "keep": 10}, "downlink": {"bits": 2}},
}


@dataclass(frozen=True)
class OwnProblem(Quadratic):
    pass


@pytest.fixture(autouse=True)
def short_vectors_count_as_long(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("comlad.engine._sparse_rule._WIDTH", 500)
    monkeypatch.setattr("comlad.process.memory.MAX_KEPT_BYTES", 8000)


def close(prepared: Prepared, session: Session, in_place: bool) -> ClosedRound:
    opened = session.open_round()
    for device, payload in enumerate(payloads_for(prepared, opened.plan)):
        opened.replies.accept(device, payload.value_bytes, payload.index_bytes)
    return session.close_round(opened, in_place=in_place)


def results(session: Session) -> tuple[object, ...]:
    arrays = {name: array.tobytes() for name, array in session.snapshot().arrays.items()}
    return arrays, session.summary("processes", 0.0, {}), session.recorded_model.tobytes()


@pytest.mark.parametrize("case", CASES)
@pytest.mark.parametrize("in_place", ["yyyyyy", "yynyyy", "nyynny"])
def test_has_the_results_of_copies_before_and_after_each_record(case: str, in_place: str) -> None:
    prepared = small("rounds=6", **SPARSE | CASES[case])

    def run(choices: str) -> list[object]:
        session, seen = Session(prepared), list[object]()
        for choice in choices:
            closed = close(prepared, session, choice == "y")
            seen += results(session), session.record(closed).to_json(), results(session)
        return seen

    assert run(in_place) == run("nnnnnn")


@pytest.mark.parametrize("case", CASES)
def test_makes_no_second_model(case: str) -> None:
    prepared = small("rounds=3", **SPARSE | CASES[case])
    session = Session(prepared)
    first = session.state

    while not session.is_over:
        session.record(close(prepared, session, True))

    assert first.model.any()
    assert session.state.model is first.model
    assert first.sent is None or session.state.sent.model is first.sent.model  # type: ignore[union-attr]


def test_leaves_a_model_that_is_being_evaluated() -> None:
    prepared = small("rounds=3", **SPARSE)
    session = Session(prepared)
    initial, evaluation = results(session), session.evaluation(close(prepared, session, True))
    metrics = evaluation()

    close(prepared, session, True)

    assert evaluation() == metrics
    assert results(session) == initial


@pytest.mark.parametrize(
    "tables",
    [
        {"downlink": {"delta": True}},
        {"evaluation": {"gradients": True}},
        {"problem": PROBLEM | {"kind": f"{__file__}:OwnProblem"}},
    ],
)
def test_leaves_a_model_that_a_part_of_the_run_may_read(tables: dict[str, Any]) -> None:
    prepared = small(**SPARSE | tables)
    session = Session(prepared)
    first = session.state.model

    assert close(prepared, session, True).state.model.any()
    assert not first.any()
