"""docs/guides/presets.md: its experiments run, and its defaults are those of the code."""

import re
import tomllib
from pathlib import Path
from typing import Any

import pytest

from comlad.config import read_fields, write_fields
from comlad.experiment import prepare, read_experiment, write_experiment
from comlad.method import Local
from comlad.session import simulate
from comlad_lab.study import Changes

PAGE = (Path(__file__).parents[2] / "docs/guides/presets.md").read_text("utf-8")
FIRST, PRESET, LOCAL, BUDGET, AUDIT = map(
    tomllib.loads, re.findall(r"```toml\n(.*?)```", PAGE, re.S)
)


def written(**tables: Any) -> dict[str, Any]:
    return write_experiment(read_experiment(FIRST | {"problem": {"kind": "quadratic"}} | tables))


def test_shows_the_defaults_of_the_keys() -> None:
    local = read_fields(Local, {"steps": 30, "optimizer": {"learning_rate": 2e-4}})

    assert write_fields(local) == LOCAL["local"]
    assert written(**PRESET) == written(preset="sparseloco")


@pytest.mark.parametrize(
    ("column", "kind"), [*enumerate(["robust-low-bandwidth", "sparseloco", "diloco"])]
)
def test_shows_the_defaults_of_the_presets(column: int, kind: str) -> None:
    rows = re.findall(r"^\| `(?:\[step\] )?(\w+)` \|([\d. |]+)", PAGE, re.M)
    step = {key: float(cells.split("|")[column]) for key, cells in rows}
    preset = {"kind": kind, "bits": int(step.pop("bits"))}

    assert step.keys() == {"learning_rate", "momentum"}
    assert written(preset=preset, step=step) == written(preset=kind)


def test_shows_a_valid_time_budget_and_study() -> None:
    study = Changes([]).read(
        Path(__file__).parents[2] / "docs/results/fine-tuning/time-budget.toml"
    )

    assert all(read_experiment(variant.tables) for variant in study.variants())
    assert written(local=FIRST["local"] | BUDGET["local"])["local"]["budget_s"] == 60


@pytest.mark.torch
@pytest.mark.parametrize("more", [{}, AUDIT], ids=["round-robin", "audits"])
def test_has_experiments_that_train(more: dict[str, Any]) -> None:
    pytest.importorskip("torch")
    prepared = prepare(read_experiment(FIRST | more | {"rounds": 8}))

    first, *_, last = (prepared.objective.loss(state.model) for state, _ in simulate(prepared))

    assert last < first
