"""The settings in the concept and reference pages are valid, and have the stated defaults."""

import re
import tomllib
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.document_text import code_blocks, read_page
from support.simulated_rounds import simulate

import comlad
from comlad.experiment import read_experiment, write_experiment
from comlad_lab.study import Changes
from comlad_server.setup import prepare

COMPRESSION = read_page("docs/guides/compression.md")
PRESET, ESTIMATOR, LOCAL, OVERLAP = map(tomllib.loads, code_blocks(COMPRESSION, "toml"))
EXPERIMENT = tomllib.loads(code_blocks(read_page("docs/reference/experiment.md"), "toml")[0])
DEFENSES = read_page("docs/concepts/choosing-a-defense.md")
AUDITED, IID, NON_IID, DEFENSE = map(tomllib.loads, code_blocks(DEFENSES, "toml"))


def written(**tables: Any) -> dict[str, Any]:
    return write_experiment(read_experiment(PRESET | {"problem": {"kind": "quadratic"}} | tables))


@pytest.mark.parametrize(
    "tables",
    [
        EXPERIMENT,
        EXPERIMENT | ESTIMATOR | {"problem": EXPERIMENT["problem"] | {"split": "iid"}},
        EXPERIMENT | DEFENSE,
        pytest.param(PRESET, marks=pytest.mark.torch),
        pytest.param(PRESET | LOCAL, marks=pytest.mark.torch),
    ],
    ids=["reference", "estimator", "defense", "preset", "local"],
)
def test_experiments_lower_the_loss(tables: dict[str, Any]) -> None:
    if tables["problem"]["kind"] == "torch":
        pytest.importorskip("torch")
    prepared = prepare(read_experiment(tables | {"rounds": 8}))

    first, *_, last = (prepared.objective.loss(state.model) for state, _ in simulate(prepared))

    assert last < first


@pytest.mark.parametrize("kind", ["robust-fine-tuning", "sparseloco", "diloco"])
def test_shows_the_defaults_of_the_presets(kind: str) -> None:
    [(table, key, default)] = re.findall(rf"\| `{kind}` \| `(\w+)\.(\w+)` \| (\S+)", COMPRESSION)

    assert written(preset=kind)[table][key] == tomllib.loads(f"value = {default}")["value"]


@pytest.mark.parametrize(("overlap", "loss"), [(False, 0.91), (True, 1.08)])
def test_shows_the_cost_of_overlap_on_non_iid_data(overlap: bool, loss: float) -> None:
    run = comlad.run(OVERLAP, {"devices.overlap": overlap, "problem.split": "label"})

    assert run.metrics["loss"] == pytest.approx(loss, abs=0.005)
    assert str(loss) in COMPRESSION


def test_shows_a_valid_time_budget_and_study() -> None:
    budget = tomllib.loads(code_blocks(read_page("docs/guides/failures.md"), "toml")[-1])
    file = Path(__file__).parents[2] / "lab/studies/fine-tuning/time-budget.toml"

    assert all(read_experiment(each.tables) for each in Changes([]).read(file).variants())
    assert written(local=PRESET["local"] | budget["local"])["local"]["budget_s"] == 60


@pytest.mark.parametrize(
    "lines",
    [pytest.param(AUDITED, marks=pytest.mark.torch), IID, NON_IID],
    ids=["audits", "iid", "non-iid"],
)
def test_the_three_situations_train_under_attack(
    lines: dict[str, Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if lines is AUDITED:
        pytest.importorskip("torch")
    monkeypatch.chdir(tmp_path)
    rng = np.random.default_rng(0)
    for name in ("train.csv", "validation.csv"):
        rows = [f"{x},{y},{int(x > y)}\n" for x, y in rng.normal(size=(300, 2))]
        Path(name).write_text("x,y,label\n" + "".join(rows), "utf-8")
    tables = {"rounds": 5, "attack": {"kind": "sign-flip"}}
    changes = {
        "devices": {"count": 10, "byzantine": 3},
        "problem.kind": "softmax-regression",
        "problem.data": "train.csv",
        "problem.split": "iid",
    }

    run = comlad.run(tables | lines, changes, engine="inprocess", progress=False)

    assert run.summary["accuracy"] > 0.8


def test_the_local_optimizer_of_the_plugin_guide_trains(tmp_path: Path) -> None:
    blocks = code_blocks(read_page("docs/guides/plugins.md"), "python")
    [code] = (block for block in blocks if "LocalSignum" in block)
    (tmp_path / "signum.py").write_text(code, "utf-8")
    optimizer = {"kind": f"{tmp_path}/signum.py:LocalSignum", "learning_rate": 0.01}
    tables = {
        "rounds": 5,
        "preset": "fedavg",
        "devices": {"count": 3},
        "problem": {"kind": "softmax-regression", "data": "digits", "split": "iid"},
        "local": {"steps": 5, "optimizer": optimizer},
    }

    run = comlad.run(tables, engine="inprocess", progress=False)

    assert run.summary["accuracy"] > 0.8  # chance is 0.1
