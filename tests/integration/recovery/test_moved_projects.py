"""A project can be moved or copied together with its runs."""

import shutil
import sys
import tomllib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import tomli_w
from support.cluster import run_comlad
from support.expected_errors import raises
from support.long_cases import long_except

import comlad
from comlad.experiment.files import encode_chosen, read_experiment_file
from comlad_cli.main import main
from comlad_cli.study.run_result import result_key
from comlad_server.setup.prepare import prepare
from comlad_server.storage.run_file import read_run_file

pytestmark = pytest.mark.integration

PLUGINS = """
from dataclasses import dataclass

@dataclass(frozen=True)
class Rule:
    def __call__(self, vectors, context):
        return vectors.mean(axis=0)

def evaluate(model):
    return {"loss": -float(model["weight"][0])}
"""
SCRIPT = """
import numpy as np

import comlad

model = {"weight": np.zeros(2)}
for round in comlad.join(model):
    model["weight"] += 1
    round.send(samples=1)
"""
ATTACKER = """
import os, sys

os.execv(sys.executable, [sys.executable, "-m", "comlad_device"])
"""
TABLE = {"kind": "softmax-regression", "data": "data/table.npz"}
BASE: dict[str, Any] = {
    "rounds": 4,
    "devices": {"count": 3},
    "problem": TABLE,
    "step": {"learning_rate": 0.5},
}
SCRIPTED = {
    "preset": "fedavg",
    "devices": {"count": 1, "command": ["python", "train.py"]},
    "problem": {"kind": "script"},
    "step": {},
}
ATTACKED = {"devices": {"count": 3, "byzantine": 1}, "aggregator": {"kind": "median"}}
EXPERIMENTS: dict[str, dict[str, Any]] = {
    "data": {"evaluation": {"minimize": "loss"}},
    "test": {"problem": TABLE | {"test": "data/test.npz"}},
    "validation": {
        "problem": TABLE | {"validation": "data/test.npz"},
        "aggregator": {"kind": "validated-weights"},
    },
    "start": {"start_from": "start-{seed}.npy"},
    "plugin": {"aggregator": {"kind": "moved_parts.py:Rule"}},
    "trace": {"network": {"uplink": {"trace": "up.txt"}}},
    "script": SCRIPTED,
    "initial": SCRIPTED | {"problem": {"kind": "script", "initial": "initial.safetensors"}},
    "evaluate": SCRIPTED | {"problem": {"kind": "script", "evaluate": "moved_parts.py:evaluate"}},
}
EXTERNAL = ATTACKED | {"attack": {"command": [sys.executable, "attacker.py"]}}
# Networked runs are slow, so each has several kinds of files. A trace would need namespaces.
NETWORKED: dict[str, dict[str, Any]] = {
    "start": EXPERIMENTS["start"],
    "data, test and validation": {
        "problem": TABLE | {"test": "data/test.npz", "validation": "data/validation.npz"},
        "aggregator": {"kind": "validated-weights"},
        "evaluation": {"minimize": "loss"},
    },
    "plugin and external": EXTERNAL | EXPERIMENTS["plugin"],
    "script and evaluate": EXPERIMENTS["evaluate"],
    "initial": EXPERIMENTS["initial"],
}


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """The working directory, which contains the files of all experiments."""
    directory = tmp_path / "original"
    (directory / "data").mkdir(parents=True)
    monkeypatch.chdir(directory)
    monkeypatch.setattr(sys, "path", list(sys.path))
    write_samples("data/table.npz", seed=0)
    write_samples("data/test.npz", seed=1)
    write_samples("data/validation.npz", seed=3)
    np.save("start-0.npy", np.linspace(0, 1, 6))
    comlad.save_initial({"weight": np.zeros(2)}, "initial.safetensors")
    Path("moved_parts.py").write_text(PLUGINS)
    Path("train.py").write_text(SCRIPT)
    Path("attacker.py").write_text(ATTACKER)
    Path("up.txt").write_text("1\n2\n3\n")
    yield directory
    sys.modules.pop("moved_parts", None)


def write_samples(name: str, seed: int) -> None:
    features = np.random.default_rng(seed).normal(size=(60, 2))
    np.savez(name, features=features, labels=(features[:, 0] > 0).astype(int))


def write_experiment(tables: dict[str, Any]) -> Path:
    path = Path("project.toml")
    path.write_text(tomli_w.dumps(BASE | tables))
    return path


def move(project: Path, monkeypatch: pytest.MonkeyPatch, *, copies: bool = False) -> None:
    """Move or copy the project to a deeper folder, and work there."""
    target = project.parent / "archive" / "moved"
    monkeypatch.chdir(project.parent)
    shutil.copytree(project, target)
    if not copies:
        shutil.rmtree(project)
    monkeypatch.chdir(target)


@pytest.mark.parametrize("name", EXPERIMENTS)
def test_a_run_resumes_and_replays_after_a_move(
    name: str, project: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    file = write_experiment(EXPERIMENTS[name])
    expected = comlad.run(file, out="whole").summary["model_sha256"]
    comlad.run(file, {"rounds": 2}, out="out/half")
    results = [path for path in Path("out/half").rglob("*") if path.suffix in (".toml", ".json")]
    assert not [path for path in results if str(project) in path.read_text()]

    move(project, monkeypatch)
    finished = Path("whole/summary.json").read_bytes()

    assert comlad.run(file, out="out/half", resume=True).summary["model_sha256"] == expected
    comlad.run(file, out="whole", resume=True)
    assert Path("whole/summary.json").read_bytes() == finished
    assert comlad.run("whole/resolved.toml").summary["model_sha256"] == expected
    main(["report", "whole", "--replay"])
    assert "the same model, bit for bit" in capsys.readouterr().out


@pytest.mark.parametrize("name", long_except(NETWORKED, "start"))
def test_a_networked_run_outside_the_project_resumes(
    name: str, project: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = write_experiment(NETWORKED[name])
    out = project.parent / "out"
    comlad.run(file, {"rounds": 2}, engine="processes", out=out)

    move(project, monkeypatch)

    resumed = comlad.run(file, engine="processes", out=out, resume=True)
    assert [restart["round"] for restart in resumed.summary["resumed"]] == [2]


@pytest.mark.parametrize("engine", ["inprocess", "processes"])
@pytest.mark.parametrize("saved", ["experiment.toml", "resolved.toml"])
def test_a_copy_runs_its_own_script(
    saved: str, engine: Any, project: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    comlad.run(write_experiment(SCRIPTED), engine=engine, out="out")
    move(project, monkeypatch, copies=True)
    Path("train.py").write_text(SCRIPT.replace("+= 1", "+= 10"))

    again = comlad.run(Path("out", saved), out="again")

    assert again.model.tolist() == [40, 40]
    assert comlad.run("again/experiment.toml").model.tolist() == [40, 40]


def test_an_edited_script_resumes(project: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = write_experiment(SCRIPTED)
    comlad.run(file, {"rounds": 2}, out="out")
    move(project, monkeypatch)
    Path("train.py").write_text(SCRIPT.replace("+= 1", "+= 10"))

    assert comlad.run(file, out="out", resume=True).model.tolist() == [22, 22]


EDITS: dict[str, Callable[[], object]] = {
    "data": lambda: write_samples("data/table.npz", seed=2),
    "test": lambda: write_samples("data/test.npz", seed=2),
    "validation": lambda: write_samples("data/test.npz", seed=2),
    "start": lambda: np.save("start-0.npy", np.zeros(6)),
    "plugin": lambda: Path("moved_parts.py").write_text(PLUGINS.replace("mean", "max")),
    "initial": lambda: comlad.save_initial({"weight": np.ones(2)}, "initial.safetensors"),
    "external": lambda: Path("attacker.py").write_text(ATTACKER + "# edited\n"),
}


@pytest.mark.parametrize("rounds", [2, 4], ids=["unfinished", "finished"])
@pytest.mark.parametrize("name", EDITS)
def test_a_different_input_at_the_new_path_is_refused(
    name: str, rounds: int, project: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = write_experiment(EXPERIMENTS.get(name, EXTERNAL))
    engine: Any = "processes" if name == "external" else "inprocess"
    comlad.run(file, {"rounds": rounds}, engine=engine, out="out")
    move(project, monkeypatch)
    EDITS[name]()

    with raises("mismatch"):
        comlad.run(file, engine=engine, out="out", resume=True)


def test_a_start_that_has_changed_in_place_still_resumes() -> None:
    file = write_experiment(EXPERIMENTS["start"])
    comlad.run(file, {"rounds": 2}, out="out")
    EDITS["start"]()  # as if its run had been extended

    assert comlad.run(file, out="out", resume=True).summary["rounds"] == 4


def test_a_finished_run_without_checkpoints_needs_the_same_relative_paths(
    project: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = write_experiment({})
    comlad.run(file, out="out")
    shutil.rmtree("out/checkpoints")
    move(project, monkeypatch)

    assert comlad.run(file, out="out", resume=True).summary["rounds"] == 4
    with raises("exists", "--out"):
        comlad.run(file, {"problem.data": "data/test.npz"}, out="out", resume=True)


@pytest.mark.parametrize("engine", ["inprocess", "processes"])
def test_an_absolute_path_stays_absolute(
    engine: Any, project: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shared = Path("data/table.npz").rename(project.parent / "shared.npz")
    file = write_experiment({"problem": TABLE | {"data": str(shared)}})
    expected = comlad.run(file, engine=engine, out="out").summary["model_sha256"]

    move(project, monkeypatch)

    assert tomllib.loads(Path("out/experiment.toml").read_text())["problem"]["data"] == str(shared)
    assert comlad.run("out/resolved.toml").summary["model_sha256"] == expected


@pytest.mark.parametrize("name", [*EXPERIMENTS, "external"])
def test_a_study_keeps_its_cache(name: str, project: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = write_experiment(EXPERIMENTS.get(name, EXTERNAL))
    before = result_key(read_experiment_file(file), "inprocess")

    move(project, monkeypatch)

    assert result_key(read_experiment_file(file), "inprocess") == before


@pytest.mark.parametrize("way", ["option", "dict"])
def test_a_path_of_the_caller_moves_only_inside_the_project(way: str, project: Path) -> None:
    test = Path("data/test.npz").rename(project.parent / "shared.npz")
    if way == "option":
        options = ["--engine=inprocess", "--start-from=start-0.npy", f"--set=problem.test={test}"]
        main(["run", str(write_experiment({})), "--out=out", *options])
    else:
        comlad.run(BASE, {"problem.test": test}, start_from=Path("start-0.npy"), out="out")

    saved = tomllib.loads(Path("out/experiment.toml").read_text())
    assert (saved["start_from"], saved["problem"]["test"]) == ("../start-0.npy", str(test))


def test_python_objects_move_with_their_run(project: Path) -> None:
    with np.load("data/table.npz") as table:
        samples = (table["features"], table["labels"])
    comlad.run(BASE, {"problem.data": samples}, out=project.parent / "out")

    (project.parent / "out").rename("data/renamed")

    main(["report", "data/renamed", "--replay"])  # exits if the model differs


def test_a_copy_never_executes_a_plugin_of_the_original(
    project: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    trace = "with open('executed.txt', 'a') as file: file.write(__file__)"
    Path("moved_parts.py").write_text(PLUGINS + trace)
    file = write_experiment(EXPERIMENTS["plugin"])
    out = project.parent / "out"
    comlad.run(file, {"rounds": 2}, out=out)
    move(project, monkeypatch, copies=True)
    Path("executed.txt").unlink()

    resumed = run_comlad("run", file, "--engine=inprocess", "--out", out, "--resume")

    assert resumed.returncode == 0, resumed.stderr
    assert str(project) not in Path("executed.txt").read_text()


def test_the_error_about_a_new_input_names_its_path() -> None:
    file = write_experiment({})
    comlad.run(file, {"rounds": 2}, out="out")

    with raises("mismatch", "start_from") as caught:
        comlad.run(file, start_from="start-0.npy", out="out", resume=True)

    assert "start-0.npy" in str(caught.value)


def test_a_run_without_a_checkpoint_keeps_its_id(
    project: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = write_experiment({})
    run_id = comlad.run(file, out="out").summary["run_id"]

    move(project, monkeypatch)

    run = read_run_file(Path("out"), prepare(read_experiment_file(file)).experiment)
    assert run is not None
    assert run.id == run_id


def test_a_path_that_shares_only_the_root_stays_absolute(project: Path) -> None:
    experiment = read_experiment_file(write_experiment({}))

    saved = tomllib.loads(encode_chosen(experiment, Path(project.anchor, "results")).decode())

    assert saved["problem"]["data"] == str(project / "data/table.npz")


def test_a_string_that_a_custom_problem_reads_itself_is_saved_unchanged(project: Path) -> None:
    problem = """
@dataclass(frozen=True)
class Named:
    data: str

    def load(self, subsets, seed): ...
    def objective(self, data): ...
"""
    Path("moved_parts.py").write_text(PLUGINS + problem)
    data = str(project / "data/table.npz")
    file = write_experiment({"problem": {"kind": "moved_parts.py:Named", "data": data}})

    saved = tomllib.loads(encode_chosen(read_experiment_file(file), Path("out")).decode())

    assert saved["problem"] == {"kind": "../moved_parts.py:Named", "data": data}


def test_a_study_tells_two_data_folders_apart() -> None:
    # A custom problem may read images from them, which the key has no digests of.
    keys = set()
    for name in ("cats", "dogs"):
        Path(name).mkdir()
        Path(name, "image.png").write_text(name)
        file = write_experiment({"problem": TABLE | {"data": name}})
        keys.add(result_key(read_experiment_file(file), "inprocess"))

    assert len(keys) == 2
