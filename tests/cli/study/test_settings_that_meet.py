"""Targets, axes and options of a study apply to exactly what they name."""

import math
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from support.expected_errors import raises

import comlad
from comlad.config.overrides import Override, parse_overrides
from comlad.errors import ConfigError
from comlad.experiment.toml_tables import changed_tables
from comlad_cli.python_settings import to_overrides
from comlad_cli.study.cells import Cells
from comlad_cli.study.file import Study, read_study
from comlad_cli.study.grid import StudyResults
from comlad_cli.study.options import TableOptions
from comlad_cli.study.run_result import RunResult

EXPERIMENT: dict[str, Any] = {
    "rounds": 2,
    "devices": {"count": 5, "byzantine": 1},
    "problem": {"kind": "linear-regression", "dimension": 3},
    "attack": {"kind": "alie"},
    "step": {"learning_rate": 1e-6},
}


def cells(table: TableOptions, **curves: list[float]) -> Cells:
    run = RunResult([0, 1, 2], curves, [0, 5000, 10_000], [0, 12, 24], bits=[1, 1])
    return Cells(StudyResults(Study("study", {}, seeds=(0,)), {(): [run]}), table)


def test_a_target_applies_only_to_metrics() -> None:
    table = cells(TableOptions(("accuracy", "seconds", "saving"), target=0.9), accuracy=[0, 1, 1])

    assert [table.format(column).unit for column in table.columns] == [" kB", "", ""]
    assert [*map(table.largest_is_best, table.columns)] == [False, False, True]


def test_a_common_target_ignores_the_round_before_the_first_device_report() -> None:
    table = TableOptions("site_accuracy", target="common")

    assert cells(table, site_accuracy=[math.nan, 0.5, 0.75]).target == 0.75


@pytest.mark.long
def test_a_simulated_network_needs_no_namespaces(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("comlad_cli.study.runner.check_requirements", check := Mock())
    study = {"experiment": EXPERIMENT | {"network": {"profile": "dsl"}}}

    comlad.study(study, seeds=1, out=tmp_path, jobs=1, progress=False)

    check.assert_not_called()


def test_a_command_replaces_an_attack_but_not_the_devices() -> None:
    axis = {"attack": {"own": {"attack": {"command": ["x"]}}}}

    (variant,) = read_study({"experiment": EXPERIMENT, "axis": axis}).variants()

    assert variant.tables["attack"] == {"command": ["x"]}
    overrides = to_overrides({"devices": {"command": ["x"]}}, lambda: EXPERIMENT, is_inprocess=True)
    assert overrides == [Override("devices.command", ["x"])]


@pytest.mark.parametrize("axis", ["failure", "saving", "value", "seconds", "is_best", "auc"])
def test_refuses_an_axis_that_a_result_column_would_overwrite(axis: str) -> None:
    with pytest.raises(ConfigError, match=f"rename .axis.{axis}"):
        read_study({"experiment": EXPERIMENT, "axis": {axis: {"a": {}}}})


def test_refuses_an_axis_that_a_metric_would_overwrite(tmp_path: Path) -> None:
    axis = {"gradient_norm": {"a": {"evaluation": {"gradients": True}}}}

    with raises("conflict", "axis.gradient_norm"):
        comlad.study({"experiment": EXPERIMENT, "axis": axis}, seeds=1, out=tmp_path, jobs=1)


def test_refuses_the_estimate_error_of_local_training(tmp_path: Path) -> None:
    changes = {"evaluation": {"gradients": True}, "local": {"steps": 2}}
    study = {"experiment": EXPERIMENT | changes, "table": {"value": "estimate_error"}}

    with pytest.raises(ConfigError, match="estimate_error"):
        comlad.study(study, seeds=1, out=tmp_path, jobs=1)


def test_an_assigned_command_replaces_the_attack() -> None:
    tables = changed_tables(EXPERIMENT, parse_overrides(['attack.command=["x"]']), Path())

    assert tables["attack"] == {"command": ["x"]}
