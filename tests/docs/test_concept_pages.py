"""The settings in the concept and reference pages are valid, and have the stated defaults."""

import re
import tomllib
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.document_text import code_blocks, read_page
from support.expected_errors import raises
from support.paths import ROOT
from support.simulated_rounds import simulate

import comlad
from comlad.experiment.toml_tables import read_experiment, write_experiment
from comlad_cli.study.command import Changes
from comlad_server.setup.prepare import prepare

COMPRESSION = read_page("docs/guides/compression.md")
PRESET, ESTIMATOR, LOCAL, OVERLAP = map(tomllib.loads, code_blocks(COMPRESSION, "toml"))
EXPERIMENT = tomllib.loads(code_blocks(read_page("docs/reference/experiment.md"), "toml")[0])
DEFENSES = read_page("docs/concepts/choosing-a-defense.md")
(DEFENSE,) = map(tomllib.loads, code_blocks(DEFENSES, "toml"))
CHOICES, _, _ = DEFENSES.partition("\n## ")
_, *DEFENSE_ROWS = [row.split(" | ") for row in re.findall(r"(?m)^\| (.+) \|$", CHOICES)]


def written(**tables: Any) -> dict[str, Any]:
    return write_experiment(read_experiment(PRESET | {"problem": {"kind": "quadratic"}} | tables))


@pytest.mark.parametrize(
    "tables",
    [
        EXPERIMENT,
        EXPERIMENT | ESTIMATOR | {"problem": EXPERIMENT["problem"] | {"split": "iid"}},
        DEFENSE,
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


@pytest.mark.long
@pytest.mark.parametrize(
    "settings", ['`dtype = "float32"`', "`bits = 4`", "`bits = 2`, `keep = 0.06`"]
)
def test_shows_the_accuracy_of_a_compressed_downlink(settings: str) -> None:
    (percent,) = re.findall(rf"\| {settings} \| [\d,]+ \| ([\d.]+)%", COMPRESSION)
    downlink = tomllib.loads("\n".join(re.findall(r"`(.+?)`", settings)))
    file = ROOT / "examples/digits/digits.toml"

    runs = [comlad.run(file, {"downlink": downlink, "seed": seed}) for seed in range(5)]

    accuracy = np.mean([run.metrics["accuracy"] for run in runs])
    # The page rounds to 0.1 points, and one test image of one run adds 0.06.
    assert 100 * accuracy == pytest.approx(float(percent), abs=0.11)


def test_shows_a_valid_time_budget_and_study() -> None:
    (setting,) = re.findall(r"`(local\.budget_s = .+?)`", read_page("docs/guides/failures.md"))
    budget = tomllib.loads(setting)
    file = ROOT / "studies/stragglers/time-budget.toml"

    assert all(read_experiment(each.tables) for each in Changes([]).read(file).variants())
    assert written(local=PRESET["local"] | budget["local"])["local"]["budget_s"] == 60


def settings_in(row: list[str]) -> dict[str, Any]:
    """The settings in a row of the table of defenses, with a learning rate if they need one."""
    settings = tomllib.loads("\n".join(re.findall(r"`(.+?)`", row[2])))
    if settings.get("preset") in (None, "validated-fedavg"):
        settings["step"] = {"learning_rate": 0.1}
    return settings


@pytest.mark.parametrize("row", DEFENSE_ROWS)
def test_says_which_defenses_work_with_scripts(row: list[str], tmp_path: Path) -> None:
    settings = settings_in(row)
    problem = {"kind": "script"}
    if "problem" in settings:
        (tmp_path / "validation.py").write_text("def loss(arrays): return 0")
        problem["validation"] = f"{tmp_path}/validation.py:loss"
    tables = settings | {"rounds": 5, "devices": {"count": 10, "tolerate": 3}, "problem": problem}

    if row[-1] == "No":
        with raises("conflict"):
            read_experiment(tables)
    else:
        assert read_experiment(tables).keeps_subsets == (row[-1] == "Yes")


@pytest.mark.parametrize("row", DEFENSE_ROWS)
def test_each_defense_trains_under_attack(
    row: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    rng = np.random.default_rng(0)
    for name in ("train.csv", "validation.csv"):
        rows = [f"{x},{y},{int(x > y)}\n" for x, y in rng.normal(size=(300, 2))]
        Path(name).write_text("x,y,label\n" + "".join(rows), "utf-8")
    tables = {"rounds": 20, "attack": {"kind": "sign-flip"}}
    changes = {
        "devices": {"count": 10, "byzantine": 3},
        "problem.kind": "softmax-regression",
        "problem.data": "train.csv",
        "problem.split": "iid",
    }

    run = comlad.run(tables | settings_in(row), changes, engine="inprocess", progress=False)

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
