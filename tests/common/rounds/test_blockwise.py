"""The device of a script works in blocks, with the same results as on whole arrays."""

import tracemalloc
from dataclasses import replace
from pathlib import Path
from typing import Any, cast

import numpy as np
import pytest
from support.samples import first_plan

import comlad
from comlad.algorithms.estimators import ESTIMATORS, Ef14, EstimatorCapabilities, supports_blocks
from comlad.arrays import lazy
from comlad.arrays.lazy import LazyVector
from comlad.experiment.toml_tables import read_experiment
from comlad.rounds.device import device_messages
from comlad.rounds.stages.scripts import ScriptResult, ScriptUpdate
from comlad.rounds.states import DeviceStates
from comlad_server.setup.prepare import prepare
from comlad_server.setup.prepared import PreparedRun

pytestmark = pytest.mark.central

TOP_K = {"kind": "top-k", "keep": 0.1}
METHODS: dict[str, dict[str, Any]] = {
    "fedavg": {"preset": "fedavg"},
    "diloco": {"preset": {"kind": "diloco", "bits": 4}},
    "sparseloco": {"preset": {"kind": "sparseloco", "chunk": 256}},
    "robust-fine-tuning": {"preset": "robust-fine-tuning"},
    "ef21": {"preset": "fedavg", "estimator": {"kind": "ef21"}, "compressor": TOP_K},
    "diana": {
        "preset": "fedavg",
        "estimator": {"kind": "diana"},
        "compressor": {"kind": "random-sparsification", "keep": 0.2},
    },
}


class NoisyScript:
    """Like a real script, it receives its model in the memory in which it returns its change."""

    def __init__(self, dimension: int) -> None:
        self.vector = np.zeros(dimension, np.float32)
        self._noise = np.random.default_rng(0).standard_normal(dimension, np.float32)

    def continue_from(self, state: Any) -> None:
        pass

    def start(self, round: int, base: bytes, model: LazyVector, *_: Any, **__: Any) -> None:
        model.write_to(self.vector)
        self.vector *= 0.1
        self.vector += self._noise

    def result(self) -> ScriptResult:
        return ScriptResult({}, change=self.vector, state={"snapshot": np.ones(3, np.uint8)})


def with_script(directory: Path, method: str, dimension: int) -> PreparedRun:
    weights = np.linspace(-1, 1, dimension, dtype=np.float32)
    comlad.save_initial({"w": weights}, directory / "initial")
    problem = {"kind": "script", "initial": str(directory / "initial")}
    devices = {"count": 1, "command": ["never started"]}
    tables = {"rounds": 3, "devices": devices, "problem": problem, **METHODS[method]}
    prepared = prepare(read_experiment(tables))
    cast("ScriptUpdate", prepared.method.local).scripts[0] = cast("Any", NoisyScript(dimension))
    return prepared


def three_rounds(prepared: PreparedRun) -> list[object]:
    """The bytes of each message and state, read only after the last round."""
    group = prepared.device_group()
    first = first_plan(prepared).assignment_for([0])
    states: DeviceStates = {}
    rounds = []
    for round in range(3):
        (payload,), states = device_messages(group, replace(first, round=round), states)
        rounds.append((payload, states[0].estimator))

    results: list[object] = []
    for payload, state in rounds:
        assert payload is not None
        results += [bytes(payload.value_bytes), payload.index_bytes]
        results.append({name: vector.tobytes() for name, vector in state.items()})
    return results


@pytest.mark.parametrize("method", METHODS)
def test_computes_the_bits_of_whole_arrays(
    method: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    prepared = with_script(tmp_path, method, dimension=1003)
    assert supports_blocks(prepared.method.estimator)
    monkeypatch.setattr(lazy, "_BLOCK_VALUES", 100)

    in_blocks = three_rounds(prepared)
    whole_arrays = replace(EstimatorCapabilities.of(prepared.method.estimator), blockwise=False)
    monkeypatch.setattr(EstimatorCapabilities, "of", lambda _: whole_arrays)
    assert not supports_blocks(prepared.method.estimator)

    assert in_blocks == three_rounds(prepared)


@pytest.mark.long
@pytest.mark.parametrize("method", ["robust-fine-tuning", "sparseloco"])
def test_allocates_no_array_of_the_size_of_the_model(method: str, tmp_path: Path) -> None:
    prepared = with_script(tmp_path, method, dimension=2**22)
    assignment = first_plan(prepared).assignment_for([0])
    _, states = device_messages(prepared.device_group(), assignment, {})
    file = np.empty_like(assignment.model)
    group = replace(prepared.device_group(), store=lambda vector: vector.write_to(file))

    tracemalloc.start()
    try:
        device_messages(group, assignment, states)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert peak_bytes < 0.7 * assignment.model.nbytes


def test_a_subclass_of_an_estimator_gets_whole_arrays() -> None:
    class Normalized(Ef14):
        pass

    assert supports_blocks(ESTIMATORS.read({"kind": "ef14"}))
    assert not supports_blocks(Normalized())
