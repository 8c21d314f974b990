"""A path is relative to the file that contains it, for each kind of path and way to combine files.

The folders base/ and mine/ have files of the same names, so a wrong folder would raise no error.
"""

import json
import shutil
import sys
from collections.abc import Callable
from itertools import cycle
from pathlib import Path
from typing import Any

import pytest
import tomli_w
from support.example_copies import EXAMPLES
from support.study_samples import thread

import comlad
from comlad.config.overrides import Override
from comlad.config.toml import inline_toml
from comlad.errors import ConfigError
from comlad.experiment.experiment import Experiment
from comlad.experiment.files import encode_chosen, read_experiment_file
from comlad.experiment.toml_tables import read_experiment, write_experiment
from comlad_cli.main import main
from comlad_cli.study.file import leaves, read_study, study_file

Tables = dict[str, Any]
Capture = pytest.CaptureFixture[str]

PLUGINS = """
from dataclasses import dataclass

from comlad.algorithms.compression import COMPRESSORS

@dataclass(frozen=True)
class Rule:
    def __call__(self, vectors, context):
        return FACTOR * vectors.mean(axis=0)

@dataclass(frozen=True)
class Before:
    def __call__(self, vectors, context):
        return vectors

@dataclass(frozen=True)
class Attack:
    def __call__(self, view):
        return view.honest

@dataclass(frozen=True)
class Named:
    data: str = "moons"

    def load(self, subsets, seed): ...
    def objective(self, data): ...

@dataclass(frozen=True)
class Listed(Named):
    files: tuple[str, ...] = ()

    def resolve_paths(self, directory):
        return Listed(files=tuple(str(directory / file) for file in self.files))

class Stage(COMPRESSORS.builtin["qsgd"]): ...

def function(*arguments): ...
"""
BASE: Tables = {
    "rounds": 3,
    "devices": {"count": 5, "byzantine": 1},
    "problem": {"kind": "linear-regression", "dimension": 4},
    "aggregator": {"kind": "median"},
    "attack": {"kind": "sign-flip"},
    "step": {"learning_rate": 1e-4},
}
RULE = {"aggregator": {"kind": "./parts.py:Rule"}}
SCRIPT = {"problem": {"kind": "script"}}
TABLE = {"problem": {"kind": "softmax-regression"}}
SPARSE = {"kind": "random-sparsification", "keep": 0.5}
STAGE = {"kind": "parts.py:Stage", "levels": 4}

# Each kind of path: the tables that it needs, its key and value, and the setting that it affects.
KINDS: dict[str, tuple[Tables, str, Any, str]] = {
    "aggregator": ({}, "aggregator.kind", "./parts.py:Rule", "aggregator.kind"),
    "before": ({}, "aggregator.before", [{"kind": "parts.py:Before"}], "aggregator.before.0.kind"),
    "chain": ({}, "compressor", [SPARSE, STAGE], "compressor.1.kind"),
    "attack": ({}, "attack.kind", "./parts.py:Attack", "attack.kind"),
    "filter": ({"attack": {"kind": "filter"}}, "attack.command", ["./run"], "attack.directory"),
    "program": ({"attack": {}}, "attack.command", ["./run"], "attack.command.0"),
    "argument": ({"attack": {}}, "attack.command", ["sh", "run"], "attack.command.1"),
    "arrays": ({}, "problem.arrays", "arrays.npz", "problem.arrays"),
    "data": (TABLE, "problem.data", "table.npz", "problem.data"),
    "test": (TABLE, "problem.test", "table.npz", "problem.test"),
    "data function": (TABLE, "problem.data", "parts.py:function", "problem.data"),
    "initial": (SCRIPT, "problem.initial", "initial.safetensors", "problem.initial"),
    "evaluate": (SCRIPT, "problem.evaluate", "parts.py:function", "problem.evaluate"),
    "script": (SCRIPT, "devices.command", ["python", "train.py"], "devices.directory"),
    "files": (SCRIPT, "devices.files", ["lm"], "devices.files.0"),
    "start": ({}, "start_from", "start-{seed}", "start_from"),
    "trace": ({}, "network.uplink", {"trace": "up.txt"}, "network.uplink.trace"),
}


@pytest.fixture(autouse=True)
def root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The working directory, with the folders base/ and mine/. Only mine/ descends the gradient."""
    for folder, factor in (("base", -1), ("mine", 1)):
        (tmp_path / folder / "lm").mkdir(parents=True)
        (tmp_path / folder / "run").touch()
        (tmp_path / folder / "parts.py").write_text(f"FACTOR = {factor}\n{PLUGINS}")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    return tmp_path


def write(name: str, tables: Tables) -> Path:
    path = Path(name).absolute()
    path.write_text(tomli_w.dumps(tables))
    return path


def nested(key: str, value: Any, tables: Tables | None = None) -> Tables:
    """A copy of `tables` in which a dotted key has a value."""
    tables = tables or {}
    name, _, rest = key.partition(".")
    return tables | {name: nested(rest, value, tables.get(name)) if rest else value}


def only_run(path: Path, *overrides: Override) -> Experiment:
    study = read_study(path, overrides)
    (variant,) = study.variants()
    return read_experiment(study.run_of(variant, seed=0))


def in_experiment(key: str, value: Any) -> Experiment:
    experiment = nested(key, value, {"from": "../base/experiment.toml"})
    return only_run(write("mine/study.toml", {"experiment": experiment}))


def in_axis(key: str, value: Any) -> Experiment:
    tables = {"from": "../base/study.toml", "axis": {"way": {"mine": nested(key, value)}}}
    return only_run(write("mine/study.toml", tables))


def in_middle_of_chain(key: str, value: Any) -> Experiment:
    write("mine/study.toml", {"from": "../base/study.toml", "experiment": nested(key, value)})
    return only_run(write("last.toml", {"from": "mine/study.toml"}))


def in_middle_experiment(key: str, value: Any) -> Experiment:
    write("mine/more.toml", nested(key, value, {"from": "../base/experiment.toml"}))
    return only_run(write("last.toml", {"experiment": {"from": "mine/more.toml"}}))


def set_for_run(key: str, value: Any) -> Experiment:
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir("mine")
        override = Override.parse(f"{key}={inline_toml(value)}")
        return read_experiment_file(Path("../base/experiment.toml"), [override])


def set_for_study(key: str, value: Any) -> Experiment:
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir("mine")
        return only_run(Path("../base/study.toml"), Override(key, value))


def saved_by_run(key: str, value: Any) -> Experiment:
    Path("saved.toml").write_bytes(encode_chosen(set_for_run(key, value), Path.cwd()))
    return read_experiment_file(Path("saved.toml"))


def write_base(kind: str) -> None:
    needed, key, value, _ = KINDS[kind]
    write("base/experiment.toml", nested(key, value, BASE | needed))
    write("base/study.toml", {"experiment": {"from": "experiment.toml"}})


def folder_of(kind: str, experiment: Experiment, root: Path) -> str:
    settings = dict(leaves(json.loads(json.dumps(write_experiment(experiment)))))
    return Path(settings[KINDS[kind][3]]).resolve().relative_to(root).parts[0]


def cases(*ways: Callable[[str, Any], Experiment]) -> list[tuple[str, Any]]:
    """Each kind with one of the ways, which treat all strings alike."""
    return list(zip(KINDS, cycle(ways)))


@pytest.mark.parametrize(
    ("kind", "way"),
    # `saved_by_run` includes `set_for_run`.
    cases(
        in_experiment,
        in_axis,
        in_middle_of_chain,
        in_middle_experiment,
        set_for_study,
        saved_by_run,
    ),
)
def test_a_path_starts_where_it_is_written(
    kind: str, way: Callable[[str, Any], Experiment], root: Path
) -> None:
    write_base(kind)
    _, key, value, _ = KINDS[kind]

    assert folder_of(kind, way(key, value), root) == "mine"


@pytest.mark.parametrize(
    ("kind", "way"), cases(in_axis, in_middle_experiment, set_for_run, set_for_study)
)
def test_an_inherited_path_stays_with_its_file(
    kind: str, way: Callable[[str, Any], Experiment], root: Path
) -> None:
    write_base(kind)

    assert folder_of(kind, way("rounds", 2), root) == "base"


def test_a_custom_problem_keeps_a_value_that_is_not_a_path() -> None:
    write("base/experiment.toml", BASE | {"problem": {"kind": "parts.py:Named"}})

    assert set_for_run("problem.data", "circles").chosen["problem"]["data"] == "circles"


def test_a_custom_problem_may_have_a_list_of_paths(root: Path) -> None:
    problem = {"kind": "parts.py:Listed", "files": ["a.csv"]}
    write("base/experiment.toml", BASE | {"problem": problem})

    (file,) = set_for_run("rounds", 2).chosen["problem"]["files"]

    assert Path(file).resolve() == root / "base/a.csv"


def test_a_command_keeps_an_explicit_directory(root: Path) -> None:
    devices = {"count": 5, "byzantine": 1, "command": ["python", "a.py"], "directory": "lm"}
    write("base/experiment.toml", BASE | SCRIPT | {"devices": devices})

    experiment = set_for_run("devices.command", ["python", "b.py"])

    assert Path(experiment.devices.directory or "").resolve() == root / "base/lm"


def test_the_command_line_cannot_send_the_experiment_file_to_hosts() -> None:
    write("base/experiment.toml", BASE | SCRIPT)

    with pytest.raises(ConfigError, match="has the seed"):
        set_for_run("devices.files", ["../base"])


@pytest.mark.parametrize("folder", ["base", "mine"])
def test_a_studys_own_keys_start_where_they_are_written(folder: str, root: Path) -> None:
    function = "parts.py:function"
    keys = {
        "claims": function,
        "table": {"value": [function]},
        "tune": {"axis": "step", "by": function},
    }
    write("base/study.toml", keys | {"experiment": BASE, "axis": {"step": {"same": {}}}})
    changes = keys if folder == "mine" else {}

    study = read_study(write("mine/study.toml", changes | {"from": "../base/study.toml"}))

    assert study.tune is not None
    paths = [study.claims, study.tables[0].values[0], study.tune.by]
    assert {Path(str(path)).resolve().parent for path in paths} == {root / folder}


def test_refuses_files_that_extend_each_other() -> None:
    write("base/study.toml", {"from": "../mine/study.toml"})

    with pytest.raises(ConfigError, match="lead back"):
        read_study(write("mine/study.toml", {"from": "../base/study.toml"}))


@pytest.mark.parametrize("engine", ["inprocess", pytest.param("processes", marks=pytest.mark.long)])
@pytest.mark.usefixtures("no_figures")
def test_a_study_runs_two_plugins_of_the_same_name(
    engine: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if engine == "inprocess":
        monkeypatch.setattr("comlad_cli.study.runner.worker_processes", thread)
    write("base/experiment.toml", BASE | RULE)
    tables = {
        "seeds": 1,
        "engine": engine,
        "experiment": {"from": "../base/experiment.toml"},
        "axis": {"rule": {"base": {}, "mine": RULE}},
    }

    comlad.study(write("mine/study.toml", tables), out="out", jobs=1, progress=False)

    runs = json.loads(Path("out/results.json").read_text())["runs"]
    base, mine = (run["metrics"]["loss"] for run in runs)
    assert mine[-1] < mine[0] == base[0] < base[-1]


def test_refuses_two_plugins_of_the_same_name_in_one_run() -> None:
    write("base/experiment.toml", BASE | RULE)

    with pytest.raises(ConfigError, match=r"two plug-in files are named parts\.py"):
        set_for_run("attack.kind", "parts.py:Attack")


def test_refuses_a_plugin_that_would_import_the_module_of_another_folder() -> None:
    for folder, factor in (("base", -1), ("mine", 1)):
        Path(folder, "factor_of_folder.py").write_text(f"FACTOR = {factor}")
        Path(folder, "parts.py").write_text(f"from factor_of_folder import FACTOR\n{PLUGINS}")
    read_experiment(BASE | RULE, Path("base"))

    with pytest.raises(ConfigError, match=r"Python would use .*base.factor_of_folder\.py"):
        read_experiment(BASE | RULE, Path("mine"))


@pytest.mark.parametrize(
    "change",
    [
        {"aggregator": {"kind": "./absent.py:Rule"}},
        {"aggregator": {"kind": "./parts.py:function"}},
        {"aggregator": {"before": [{"kind": "./absent.py:Before"}]}},
        {"problem": {"kind": "script", "evaluate": "parts.py:absent"}},
        {"preset": "./absent.py:Preset"},
    ],
)
def test_refuses_a_missing_plugin_before_any_run(change: Tables, capsys: Capture) -> None:
    axis = {"method": {"valid": {}, "broken": change}}
    path = write("mine/study.toml", {"experiment": BASE, "axis": axis})

    with pytest.raises(SystemExit) as exit_info:
        main(["study", str(path)])

    assert exit_info.value.code == 2
    assert "broken" in capsys.readouterr().err
    assert not Path("out").exists()


@pytest.mark.parametrize(
    "change",
    [
        {"coding": {"lod": 2}},
        {"coding": {"load": "two"}},
        {"start_from": "absent"},
        {"devices": {"byzantine": 1}, "attack": {"kind": "filter", "command": ["./absent"]}},
    ],
)
def test_a_dry_run_refuses_a_typo_in_one_entry(change: Tables, capsys: Capture) -> None:
    axis = {"method": {"valid": {}, "broken": change}}
    path = write("mine/study.toml", {"experiment": BASE, "axis": axis})

    with pytest.raises(SystemExit, match="2"):
        main(["study", str(path), "--dry-run"])

    assert "broken" in capsys.readouterr().err
    assert not Path("out").exists()


@pytest.mark.parametrize("name", ["my-fig4.toml", "fig4.toml"])
def test_a_reader_can_extend_figure_4(name: str, root: Path) -> None:
    shutil.copy(EXAMPLES / "digits/my-fig4.toml", f"mine/{name}")
    shutil.copy(EXAMPLES / "digits/my_aggregators.py", "mine")

    study = read_study(Path("mine", name))

    variants = list(study.variants())
    assert len(variants) == 2 * 2 * (11 + 1)  # steps, trimmings, and the methods with the new one
    kind = read_experiment(variants[-1].tables).chosen["aggregator"]["kind"]
    assert kind == str(root / "mine/my_aggregators.py:Closest")
    assert study.claims == f"{study_file('fig4').with_name('lad.py').resolve()}:fig4_claims"


@pytest.mark.parametrize("name", ["results.csv", "table.md", "curves.png", "study.md"])
def test_a_study_keeps_unrelated_files_in_its_output_directory(name: str, capsys: Capture) -> None:
    Path("base", name).write_text("seed,score\n")

    with pytest.raises(SystemExit):
        main(["study", str(write("study.toml", {"experiment": BASE})), "--out", "base"])

    assert name in capsys.readouterr().err
    assert Path("base", name).read_text() == "seed,score\n"
    assert not Path("base/runs").exists()
