"""Every request for built-in differential privacy is refused before any training.

test_privacy_names.py covers the keys and options.
"""

from pathlib import Path
from typing import Any

import pytest
import tomli_w
from support.expected_errors import raises

import comlad
from comlad_cli.compose.plan import read_plan
from comlad_cli.compose.volumes import Volumes

TABLES: dict[str, Any] = {
    "rounds": 2,
    "devices": {"count": 3},
    "problem": {"kind": "quadratic", "dimension": 4},
    "step": {"learning_rate": 0.01},
}
PRESET = """
from dataclasses import dataclass

@dataclass(frozen=True)
class Private:
    needs_optimizer = False

    def defaults(self, settings):
        return {"privacy": {"epsilon": 2.0}}
"""
REQUESTS = [{"privacy": {}}, {"privacy": {"epsilon": 2.0}}]


@pytest.mark.parametrize("table", REQUESTS)
def test_in_an_experiment_file(table: dict[str, Any], tmp_path: Path) -> None:
    file = tmp_path / "experiment.toml"
    file.write_text(tomli_w.dumps(TABLES | table))

    with raises("removed", "privacy"):
        comlad.run(file)


@pytest.mark.parametrize("changes", [*REQUESTS, {"privacy.epsilon": 2.0}])
def test_in_the_changes_of_the_python_api(changes: dict[str, Any]) -> None:
    with raises("removed", "privacy"):
        comlad.run(TABLES, changes)


def test_in_the_defaults_of_a_custom_preset(tmp_path: Path) -> None:
    (tmp_path / "preset.py").write_text(PRESET)

    with raises("removed", "privacy"):
        comlad.run(TABLES | {"preset": f"{tmp_path}/preset.py:Private"})


@pytest.mark.parametrize("table", REQUESTS)
def test_in_an_axis_of_a_study(table: dict[str, Any], tmp_path: Path) -> None:
    axis = {"method": {"plain": {"rounds": 3}, "private": table}}

    with raises("removed", "privacy"):
        comlad.study({"experiment": TABLES, "axis": axis}, seeds=1, out=tmp_path, jobs=1)

    assert not list(tmp_path.glob("runs/*.json"))


def test_in_the_experiment_of_a_compose_cluster(tmp_path: Path) -> None:
    volumes = Volumes(tmp_path)
    volumes.experiment.mkdir()
    (volumes.experiment / "private.toml").write_text(tomli_w.dumps(TABLES | {"privacy": {}}))

    with raises("removed", "privacy"):
        read_plan(volumes, {"EXPERIMENT": "private.toml"})
