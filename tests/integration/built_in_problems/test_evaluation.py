"""Rounds continue while the server evaluates a large model, and the results do not depend on it."""

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from threading import Condition
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from numpy.typing import NDArray
from support.cluster import PATIENCE_S, read_rounds, summary_in
from support.loopback import run_on_loopback
from support.samples import small
from support.summaries import session_summary

from comlad.errors import RoundError
from comlad_cli.engines.inprocess.simulation import Simulation
from comlad_server.network import round_recorder
from comlad_server.setup.prepared import PreparedRun
from comlad_server.training.round_phases import ClosedRound
from comlad_server.training.session import Session

pytestmark = pytest.mark.integration

EVERY_THIRD = small("rounds=8", "evaluation.every=3")
DIVERGES = small(
    *("rounds=1000", "evaluation.every=3", "devices.byzantine=0", "step.learning_rate=100"),
    compressor={"kind": "identity", "dtype": "float64"},  # so that the loss overflows first
)


def evaluated_by(evaluate: Any, prepared: PreparedRun) -> PreparedRun:
    return replace(prepared, evaluation_objective=SimpleNamespace(evaluate=evaluate))


@pytest.mark.long
@pytest.mark.parametrize("large", [False, True])
def test_evaluates_a_large_model_in_a_thread(
    large: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    in_thread = []

    def evaluate(model: NDArray[np.float64]) -> Mapping[str, float]:
        in_thread.append(not is_on_event_loop())
        return EVERY_THIRD.objective.evaluate(model)

    monkeypatch.setattr(round_recorder, "_LONG_EVALUATION_S", 0.0 if large else np.inf)

    run_on_loopback(evaluated_by(evaluate, EVERY_THIRD), tmp_path)

    # The time of the first evaluation is not yet known, so it always gets a thread.
    assert in_thread == [True, large, large, large]


def is_on_event_loop() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True


@pytest.mark.parametrize(
    "prepared",
    [EVERY_THIRD, pytest.param(DIVERGES, marks=pytest.mark.long)],
    ids=["finishes", "diverges"],
)
def test_has_the_same_results_if_rounds_close_during_an_evaluation(
    prepared: PreparedRun, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    finish_closing = Session.finish_closing
    changed = Condition()
    closed = 0
    evaluations = 0

    def observed(*arguments: Any, **options: Any) -> ClosedRound:
        nonlocal closed
        with changed:
            closed += 1
            changed.notify()
        return finish_closing(*arguments, **options)

    def evaluate(model: NDArray[np.float64]) -> Mapping[str, float]:
        nonlocal evaluations
        with changed:  # wait until two more rounds have closed, if there are any
            last = min(3 * evaluations + 2, prepared.experiment.rounds)
            assert evaluations == 0 or changed.wait_for(lambda: closed >= last, PATIENCE_S)
            evaluations += 1
        return prepared.objective.evaluate(model)

    monkeypatch.setattr(Session, "finish_closing", observed)
    monkeypatch.setattr(round_recorder, "_LONG_EVALUATION_S", 0.0)

    with suppress(RoundError):  # of the run that diverges
        run_on_loopback(evaluated_by(evaluate, prepared), tmp_path)

    monkeypatch.undo()
    simulation = Simulation(prepared)
    lines = []
    while not simulation.session.progress.is_over:
        lines.append(simulation.record(simulation.run_round()).to_json())
    expected = session_summary(simulation.session)
    summary = summary_in(tmp_path)
    for key in ("rounds", "loss", "model_sha256", "stopped"):
        assert summary.get(key) == expected.get(key)
    keys = ("round", "loss", "update_norm")
    assert [[line.get(key) for key in keys] for line in read_rounds(tmp_path)] == [
        [line.get(key) for key in keys] for line in lines
    ]
    assert np.load(tmp_path / "model.npy").tobytes() == simulation.session.state.model.tobytes()
