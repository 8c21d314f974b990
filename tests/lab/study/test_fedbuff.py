"""FedBuff and simulated time in studies."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.notices import codes

import comlad
from comlad.config import with_assignments
from comlad.errors import ConfigError
from comlad_lab.study import RunResult, StudyResults, read_study
from comlad_lab.study._cells import Cells
from comlad_lab.study._run_result import result_key
from comlad_lab.study._simulator import read_variant
from comlad_server.records import model_sha256
from comlad_server.setup import PreparedRun, prepare

FILE = Path(__file__).parents[3] / "lab/studies/stragglers/fedbuff.py"
FEDBUFF = {"kind": f"{FILE}:FedBuff"}
BASE = {
    "rounds": 3,
    "devices": {"count": 2},
    "problem": {"kind": "softmax-regression", "data": "digits"},
    "coding": {"tasks": "fixed"},
    "step": {"learning_rate": 0.5},
    "network": {"compute_s": [1.0, 2.5]},
    "simulator": {**FEDBUFF, "buffer": 2},
}
ATTACKED = (
    *("devices={count=9, byzantine=[8]}", "network.compute_s=1", "simulator.buffer=5", "rounds=20"),
    *('aggregator={kind="trimmed-mean"}', 'problem.split="iid"'),
)


def run(*assignments: str) -> tuple[PreparedRun, RunResult]:
    experiment, fedbuff = read_variant(with_assignments(BASE, assignments), Path(), "inprocess")
    assert fedbuff is not None
    prepared = prepare(experiment)
    return prepared, fedbuff(prepared)


@pytest.mark.parametrize("table", ["3", "{buffer=2}", '{kind="fedbuff"}'])
def test_a_simulator_must_name_a_class(table: str) -> None:
    tables = with_assignments({**BASE, "simulator": {}}, [f"simulator={table}"])

    with pytest.raises(ConfigError, match=r"FILE\.py:CLASS"):
        read_variant(tables, Path(), "inprocess")


def test_a_simulator_requires_the_inprocess_engine() -> None:
    with pytest.raises(ConfigError, match="inprocess"):
        read_variant(BASE, Path(), "processes")


def test_the_cache_key_covers_the_parameters_and_the_code_of_a_simulator(tmp_path: Path) -> None:
    def key(buffer: int, comment: str) -> str:
        (tmp_path / "edited.py").write_text(FILE.read_text("utf-8") + comment, "utf-8")
        tables = BASE | {"simulator": {"kind": "edited.py:FedBuff", "buffer": buffer}}
        experiment, simulator = read_variant(tables, tmp_path, "inprocess")
        return result_key(experiment, "inprocess", simulator=simulator)

    assert key(2, "") == key(2, "")
    assert len({key(2, ""), key(3, ""), key(2, "# edited")}) == 3


def test_divides_the_sum_of_the_scaled_updates_by_the_size_of_the_buffer() -> None:
    prepared, result = run("rounds=2")

    def gradient(model: Any, device: int) -> Any:
        return prepared.objective.gradients(model, np.array([device]))[0]

    # Device 0 fills the first buffer alone. The second has device 1, which is one step stale.
    first = prepared.initial_model()
    second = first - 0.5 * gradient(first, 0)
    third = second - 0.5 * (gradient(first, 1) / np.sqrt(2) + gradient(second, 0)) / 2
    assert result.seconds == [0, 2, 3]  # updates arrive at 1, 2, 2.5 and 3 s
    assert result.final["loss"] == pytest.approx(prepared.evaluate(third)["loss"], rel=1e-6)
    assert result.model_sha256 != model_sha256(second)


@pytest.mark.long
@pytest.mark.parametrize(("attackers", "is_robust"), [("honest", True), ("first", False)])
def test_fast_attackers_defeat_a_robust_aggregator(attackers: str, is_robust: bool) -> None:
    attack = 'attack={kind="ipm", epsilon=10}'

    _, result = run(*ATTACKED, attack, f'network.attackers="{attackers}"')

    assert (result.final["accuracy"] > 0.7) is is_robust


@pytest.mark.long
@pytest.mark.parametrize("kind", ["crash", "non-finite"])
def test_continues_without_the_replies_of_fast_attackers(kind: str) -> None:
    _, result = run(*ATTACKED, f'attack={{kind="{kind}"}}', 'network.attackers="first"')

    assert result.failure is None
    assert result.final["accuracy"] > 0.7


@pytest.mark.parametrize(
    "setting",
    [
        "devices.max_staleness=3",
        "devices.deadline_s=3",
        "downlink.bits=4",
        "downlink.delta=true",
        'estimator={kind="ef21"}',
        "network.absences=[{from_s=1, for_s=1}]",
    ],
)
def test_refuses_settings_that_it_would_ignore(setting: str) -> None:
    with pytest.raises(ConfigError) as error:
        run(setting)

    assert error.value.code == "conflict"


@pytest.mark.long
def test_a_study_reports_simulated_seconds_and_warns(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    experiment = {key: value for key, value in BASE.items() if key != "simulator"}
    # Synthetic data, so that the worker process need not import scikit-learn.
    experiment |= {"problem": {"kind": "linear-regression"}, "step": {"learning_rate": 1e-6}}
    methods = {
        "wait": {},
        "K = 1": {"simulator": {**FEDBUFF, "buffer": 1}},
        "K = 2": {"simulator": {**FEDBUFF, "buffer": 2}},
    }
    study = {"seeds": 1, "experiment": experiment, "axis": {"method": methods}}
    study |= {"network": {"loss": 0.1}, "table": {"at": "seconds"}}

    comlad.study(study, out=tmp_path, jobs=1)

    rows = [line.split(",") for line in (tmp_path / "results.csv").read_text().splitlines()]
    seconds = rows[0].index("seconds")
    clock = rows[0].index("clock")
    # Three synchronous rounds take 3 × 2.5 s. FedBuff needs 3K updates, which arrive at
    # 1, 2, 2.5, 3, 4 and 5 s.
    assert [float(row[seconds]) for row in rows[1:]] == [7.5, 2.5, 5.0]
    assert {row[clock] for row in rows[1:]} == {"simulated"}
    assert "simulated seconds" in (tmp_path / "study.md").read_text()
    assert "simulator-caveat" in codes(caplog)
    assert "tcp-not-simulated" in codes(caplog)


def test_refuses_to_compare_simulated_with_measured_time() -> None:
    study = read_study({"axis": {"link": {"none": {}, "lte": {"network": {"profile": "lte"}}}}})

    with pytest.raises(ConfigError) as error:
        list(study.variants())

    assert (error.value.key, error.value.code) == ("network", "conflict")


def test_a_relative_target_follows_the_reference_run_of_each_seed() -> None:
    table = {"value": "accuracy", "at": "rounds", "target": -0.15, "relative_to": "a"}
    study = read_study({"seeds": 2, "axis": {"method": {"a": {}, "b": {}}}, "table": table})
    curves = {"a": [[0, 0, 0, 0.5], [0, 0, 0, 0.9]], "b": [[0, 0.4, 0.6, 0.8]] * 2}
    runs = {
        (label,): [RunResult(range(4), {"accuracy": each}, [0] * 4, [0] * 4) for each in own]
        for label, own in curves.items()
    }

    cells = Cells(StudyResults(study, runs), study.tables[0])  # type: ignore[arg-type]

    # The targets are 0.5 − 0.15 and 0.9 − 0.15, which b reaches in rounds 1 and 3.
    assert cells.table["b",]["accuracy"].values.tolist() == [1, 3]
