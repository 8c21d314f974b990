"""A number that a hook records reaches rounds.jsonl, without any change to the record types."""

import json
import math
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.loopback import run_on_loopback
from support.samples import small

from comlad.rounds.plan import ServerState
from comlad_cli.engines.inprocess.simulation import Simulation
from comlad_server.records.reader import RunReader
from comlad_server.records.round_record import RoundRecord
from comlad_server.setup.prepared import PreparedRun
from comlad_server.training.hooks import HookContext, RoundHook


class Drift(RoundHook):
    """Records the model's distance from the origin."""

    def closed(self, state: ServerState, distances: Mapping[int, float]) -> None:
        self.drift = np.linalg.norm(state.model)

    def record(self) -> Mapping[str, Any]:
        return {"drift": self.drift}


class Constant(RoundHook):
    def __init__(self, **numbers: Any) -> None:
        self.numbers = numbers

    def record(self) -> Mapping[str, Any]:
        return self.numbers


def with_hooks(*hooks: RoundHook) -> PreparedRun:
    @dataclass(frozen=True)
    class Hooked(PreparedRun):
        def hooks(self, context: HookContext) -> list[RoundHook]:
            return list(hooks)

    run = small()
    return Hooked(run.experiment, run.data, run.objective, run.evaluation_objective)


def first_record(*hooks: RoundHook) -> RoundRecord:
    simulation = Simulation(with_hooks(*hooks))
    return simulation.record(simulation.run_round())


def test_writes_the_number_of_each_round_in_both_engines(tmp_path: Path) -> None:
    simulation = Simulation(with_hooks(Drift()))
    expected = []
    simulated = []
    while not simulation.session.progress.is_over:
        record = simulation.record(simulation.run_round())
        expected.append({"drift": np.linalg.norm(simulation.session.state.model)})
        simulated.append(record.to_json()["hooks"])

    run_on_loopback(with_hooks(Drift()), tmp_path)

    lines = (tmp_path / "rounds.jsonl").read_text().splitlines()
    assert expected[0] != expected[1]  # otherwise the test would miss a number of the wrong round
    assert simulated == expected
    assert [json.loads(line)["hooks"] for line in lines] == expected
    assert [record.hooks for record in RunReader(tmp_path).read()] == expected


@pytest.mark.parametrize(
    ("number", "text"),
    [
        (0, "0"),  # a default value is not omitted
        (2**60 + 1, "1152921504606846977"),  # a float would round it
        (np.int64(3), "3"),
        (np.float32(0.5), "0.5"),
        (math.nan, "null"),
        (-math.inf, "null"),
    ],
)
def test_keeps_each_type_of_number(number: Any, text: str) -> None:
    record = first_record(Constant(value=number))

    line = record.to_text()

    assert f'"hooks": {{"value": {text}}}' in line
    assert RoundRecord.from_text(line).hooks == record.hooks


def test_keeps_a_number_apart_from_a_key_with_the_same_name() -> None:
    line = first_record(Constant(round=7), Constant(missing=2)).to_json()

    assert line["hooks"] == {"round": 7, "missing": 2}
    assert line["round"] == 0
    assert line["missing"] == []


def test_omits_the_key_if_no_hook_records_a_number() -> None:
    assert "hooks" not in first_record(RoundHook()).to_json()


def test_refuses_a_name_that_two_hooks_record() -> None:
    with pytest.raises(ValueError, match=r"records 'drift' too; rename it in Constant\.record"):
        first_record(Drift(), Constant(drift=1.0))


@pytest.mark.parametrize("value", ["0.5", [0.5], np.zeros(2), None])
def test_refuses_a_value_that_is_not_a_number(value: Any) -> None:
    with pytest.raises(TypeError, match=r"Constant\.record returned a \w+ for 'value'"):
        first_record(Constant(value=value))
