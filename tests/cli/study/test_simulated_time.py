"""Simulated time in studies."""

from pathlib import Path

import pytest
from support.notices import codes

import comlad
from comlad.errors import ConfigError
from comlad_cli.study.cells import Cells
from comlad_cli.study.file import read_study
from comlad_cli.study.grid import StudyResults
from comlad_cli.study.run_result import RunResult


@pytest.mark.long
def test_a_study_reports_simulated_seconds_and_warns(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    experiment = {
        "rounds": 3,
        "devices": {"count": 3},
        "problem": {"kind": "linear-regression"},
        "step": {"learning_rate": 1e-6},
        "network": {"compute_s": [1.0, 1.0, 2.5]},
    }
    methods = {"wait": {}, "drop": {"devices": {"grace": 1.0}}}
    study = {"seeds": 1, "experiment": experiment, "axis": {"method": methods}}
    study |= {"network": {"loss": 0.1}, "table": {"at": "seconds"}}

    comlad.study(study, out=tmp_path, jobs=1)

    rows = [line.split(",") for line in (tmp_path / "results.csv").read_text().splitlines()]
    seconds = rows[0].index("seconds")
    clock = rows[0].index("clock")
    # A round waits 2.5 s for the slowest device, or only for the median reply time of 1 s.
    assert [float(row[seconds]) for row in rows[1:]] == [7.5, 3.0]
    assert {row[clock] for row in rows[1:]} == {"simulated"}
    assert "simulated seconds" in (tmp_path / "study.md").read_text()
    assert "setting-not-simulated" in codes(caplog)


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
