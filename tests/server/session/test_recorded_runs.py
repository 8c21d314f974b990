"""Every feature, pair of features and preset gives the recorded result, on every CPU."""

import json
from pathlib import Path

import pytest
from support.feature_pairs import FEATURES
from support.parity import compare_engines
from tools.recorded_runs import (
    RECORDING,
    TOLERANCE,
    Tables,
    checksum,
    pair_runs,
    run,
    single_runs,
    write_inputs,
)

from comlad.experiment import read_experiment
from comlad_server.setup import prepare

RECORDED = json.loads(RECORDING.read_text("utf-8"))
CHECKSUM = RECORDED.pop("checksum")
SINGLE_RUNS = single_runs()


@pytest.fixture(scope="module")
def inputs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("inputs")
    write_inputs(directory)
    return directory


@pytest.fixture(autouse=True)
def work_next_to_inputs(inputs: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(inputs)


def assert_recorded_result(name: str, tables: Tables) -> None:
    recorded = RECORDED[name]
    result = run(tables)

    if isinstance(result, str) or isinstance(recorded, str):
        assert result == recorded, name
        return
    norm, _ = summary = result.model_summary()
    assert result.byte_totals == recorded["bytes"], name
    assert summary == pytest.approx(recorded["model"], abs=TOLERANCE * norm), name


def test_records_exactly_the_runs_that_are_tested() -> None:
    assert list(RECORDED) == [*SINGLE_RUNS, *pair_runs()]
    assert all(isinstance(RECORDED[name], dict) for name in SINGLE_RUNS)


def test_the_recording_was_not_edited() -> None:
    assert checksum(RECORDED) == CHECKSUM, (
        "run PYTHONPATH=tests python -m tools.recorded_runs to record again"
    )


@pytest.mark.parametrize("name", SINGLE_RUNS)
def test_gives_the_recorded_result_alone(name: str) -> None:
    assert_recorded_result(name, SINGLE_RUNS[name])


@pytest.mark.long
@pytest.mark.parametrize("feature", list(FEATURES)[1:])
def test_gives_the_recorded_result_in_every_pair(feature: str) -> None:
    for name, tables in pair_runs().items():
        if name.endswith(f" + {feature}"):
            assert_recorded_result(name, tables)


def is_repeatable_on_a_network(tables: Tables) -> bool:
    """Only the simulated clock has absences, and a real server draws its audits in secret."""
    return not {"network", "audit"} & tables.keys()


@pytest.mark.long
@pytest.mark.parametrize(
    "name", [name for name, tables in SINGLE_RUNS.items() if is_repeatable_on_a_network(tables)]
)
def test_both_engines_agree_bit_for_bit(name: str, inputs: Path, tmp_path: Path) -> None:
    prepared = prepare(read_experiment(SINGLE_RUNS[name], inputs))

    compare_engines(prepared, tmp_path, per_process=2)
