"""The experiment's files that a host gets, and their paths on that host."""

import sys
import tomllib
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from support.ssh_runs import SIX_DEVICES

from comlad.algorithms.attacks import Filter
from comlad.experiment.toml_tables import read_experiment
from comlad.rounds.device_settings import Devices
from comlad_deploy.hosts.files import (
    HostFiles,
    attacker_experiment,
    needs_training_data,
    remote_code_directories,
    script_directory,
    select_files,
)
from comlad_deploy.script_code import code_of
from comlad_server.setup.prepare import prepare
from comlad_server.setup.prepared import PreparedRun

ATTACKERS = [[5]]
PLUGINS = {
    "problem": "class Part(type(PROBLEMS.read({'kind': 'linear-regression'}))): ...",
    "coding": "class Part(type(CODINGS.read({'kind': 'cyclic'}))): ...",
    "estimator": "class Part(type(ESTIMATORS.read({'kind': 'plain'}))): ...",
    "compressor": "class Part(type(COMPRESSORS.read({'kind': 'identity'}))): ...",
    "optimizer": "class Part(Optimizer):\n    moment_names = ()\n    def update(self, step): ...",
    "aggregator": "class Part:\n    def __call__(self, vectors, inputs): ...",
    "attack": """class Part:
    config: str = ""
    table: str = ""
    columns: tuple[str, ...] = ()
    def __call__(self, view): ...""",
}
PLUGIN_HEADER = """
from dataclasses import dataclass
from comlad.algorithms.coding import CODINGS
from comlad.algorithms.compression import COMPRESSORS
from comlad.algorithms.estimators import ESTIMATORS
from comlad.algorithms.optimizers import Optimizer
from comlad.problems import PROBLEMS

@dataclass(frozen=True)
"""


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The working directory."""
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    return Path.cwd()


def create(*names: str, text: str = "") -> None:
    for name in names:
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)
        Path(name).chmod(0o755)


def plugin(part: str) -> str:
    """Write a plugin to a folder of its own, and return its reference."""
    create(f"{part}/my_{part}.py", text=PLUGIN_HEADER + PLUGINS[part])
    return f"{part}/my_{part}.py:Part"


def prepared_with(**tables: Any) -> PreparedRun:
    return prepare(read_experiment(SIX_DEVICES | tables))


def sent(files: HostFiles) -> set[str]:
    return set(files.by_name())


def tables_on_host(prepared: PreparedRun) -> dict[str, Any]:
    files = select_files(prepared, ATTACKERS)
    return tomllib.loads(attacker_experiment(prepared.experiment, files))


def test_an_honest_host_gets_only_the_plugins_that_run_on_devices(project: Path) -> None:
    on_devices = {"problem", "coding", "estimator", "compressor"}
    tables = {part: {"kind": plugin(part)} for part in (*on_devices, "aggregator", "attack")}
    optimizer = {"kind": plugin("optimizer"), "learning_rate": 0.1}
    prepared = prepared_with(**tables, local={"steps": 2, "optimizer": optimizer})

    honest = select_files(prepared, attackers=[])
    attacking = select_files(prepared, ATTACKERS)

    folders = sorted({*on_devices, "optimizer"})
    assert honest.root == project
    assert sent(honest) == {f"{folder}/my_{folder}.py" for folder in folders}
    assert sent(attacking) == {f"{folder}/my_{folder}.py" for folder in PLUGINS}
    code = remote_code_directories(prepared.experiment, honest)
    assert code == [f"<comlad-run>/{folder}" for folder in folders]


@pytest.mark.usefixtures("project")
def test_an_honest_host_gets_no_server_file_that_equals_one_of_its_own() -> None:
    create("parts/device_notes.py", "parts/server_notes.py")
    for part, notes in (("compressor", "device_notes"), ("aggregator", "server_notes")):
        create(f"parts/own_{part}.py", text=f"import {notes}{PLUGIN_HEADER}{PLUGINS[part]}")
    tables = {part: {"kind": f"parts/own_{part}.py:Part"} for part in ("compressor", "aggregator")}

    honest = select_files(prepared_with(**tables), attackers=[])

    assert sent(honest) == {"parts/own_compressor.py", "parts/device_notes.py"}


def test_only_the_attackers_host_gets_an_external_attack(project: Path) -> None:
    create("tools/attack.py", text="import external_helper")
    create("tools/external_helper.py", "private.csv")
    prepared = prepared_with(attack={"command": [sys.executable, "tools/attack.py", "private.csv"]})

    honest = select_files(prepared, attackers=[])
    attacking = select_files(prepared, ATTACKERS)

    assert honest.paths | honest.folders == set()
    assert sent(attacking) == {"project/tools/attack.py", "project/tools/external_helper.py"}
    assert attacking.folders == {project}  # the program's working directory


@pytest.mark.parametrize(
    ("program", "names"),
    [
        ("./bin/attacker", {"project/bin/attacker"}),
        ("../installed", set()),  # outside the working directory
        ("~/attacker", set()),
        ("attacker", set()),  # it is looked up on the PATH
    ],
)
def test_an_attackers_binary_is_sent_only_from_the_working_directory(
    project: Path, program: str, names: set[str]
) -> None:
    create("bin/attacker", "../installed", "attacker")
    prepared = prepared_with(attack={"command": [program]})

    assert not select_files(prepared, attackers=[]).paths
    assert sent(select_files(prepared, ATTACKERS)) == names


def test_the_interpreter_in_the_working_directory_is_not_sent(
    project: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    create(".venv/bin/python")
    monkeypatch.setattr(sys, "executable", str(project / ".venv/bin/python"))
    prepared = prepared_with(attack={"command": ["./.venv/bin/python", "-c", "pass"]})

    assert not select_files(prepared, ATTACKERS).paths


@pytest.mark.parametrize(
    ("command", "names"),
    [
        (["python", "-m", "jobs.train"], {"jobs/__init__.py", "jobs/train.py", "net.py"}),
        (["python", "-m", "jobs", "--epochs=1"], {"jobs/__init__.py", "jobs/__main__.py"}),
        (["python", "-m"], set()),
        (["./start", "missing.py", "data.csv"], {"start"}),
        (["start"], set()),  # it is looked up on the PATH
        (["start.sh"], {"start.sh"}),  # a shell script has no imports
    ],
)
def test_a_command_is_sent_with_its_local_code(
    project: Path, command: list[str], names: set[str]
) -> None:
    create("jobs/__init__.py", "jobs/__main__.py", "net.py", "data.csv")
    create("jobs/train.py", "start", "start.sh", text="import net")

    assert code_of(command, project) == {project / name for name in names}


def test_the_host_has_a_path_only_if_it_gets_something_in_it(project: Path) -> None:
    files = HostFiles.of({project / "a/b/net.py"}, listed=set(), folders={project / "empty"})

    for name in (".", "a", "a/b/net.py", "empty"):
        assert files.contains(project / name)
    for path in (project.parent, project / "a/other", project / "a/b/net"):
        assert not files.contains(path)


def test_the_run_directory_keeps_the_name_of_a_package(project: Path) -> None:
    create("src/nets/__init__.py", "src/nets/small/__init__.py")
    needed = {project / "src/nets/small/__init__.py"}

    files = HostFiles.of(needed, listed={*needed, project / "src/nets/a.json"}, folders=set())

    assert sent(files) == {"src/nets/small/__init__.py", "src/nets/a.json"}
    assert files.listed == {project / "src/nets/a.json"}


def test_a_command_is_rewritten_only_where_it_names_a_sent_file(project: Path) -> None:
    create("train.py", "config.json")
    files = HostFiles.of({project / "train.py"}, {project / "config.json"}, {project / "data"})
    expected = {
        "train.py": "<comlad-run>/project/train.py",
        f"{project}/config.json": "<comlad-run>/project/config.json",
        f"{project}/data": "<comlad-run>/project/data",
        "config.json": "config.json",  # the script starts in a copy of its directory
        f"{project}/private.csv": f"{project}/private.csv",
        "~/data/~": "<comlad-home>/data/~",
        "~other": "~other",
    }

    assert files.command(["python", *expected], project) == ("python", *expected.values())


def test_a_host_finds_a_program_of_this_environment_in_its_own(project: Path) -> None:
    files = HostFiles.of(set(), set(), set())
    programs = {
        sys.executable: "python",
        str(Path(sys.executable).with_name("torchrun")): "torchrun",
        "/opt/tools/torchrun": "/opt/tools/torchrun",
    }

    for program, on_host in programs.items():
        assert files.command([program, sys.executable], project) == (on_host, sys.executable)


class TestAttackersExperiment:
    def test_has_the_hosts_paths_only_for_sent_files(self, project: Path) -> None:
        create("attack/config.json", "attack/private.csv")
        attack = {
            "kind": plugin("attack"),
            "config": f"{project}/attack/config.json",
            "table": f"{project}/attack/private.csv",
            "columns": [f"{project}/attack"],  # a list has names, not paths
        }
        devices = SIX_DEVICES["devices"] | {"files": ["attack/config.json"]}
        devices["names"] = list("abcdef")
        stages = [{"kind": "top-k", "keep": 2}, {"kind": plugin("compressor")}]
        prepared = prepared_with(
            name=str(project),
            devices=devices,
            compressor=stages,
            estimator={"kind": "ef21"},
            attack=attack,
        )

        tables = tables_on_host(prepared)

        assert tables["attack"] == attack | {
            "kind": "./files/attack/my_attack.py:Part",
            "config": "./files/attack/config.json",
        }
        assert tables["compressor"][1]["kind"] == "./files/compressor/my_compressor.py:Part"
        assert tables["name"] == str(project)
        assert tables["devices"].keys().isdisjoint({"files", "names"})

    def test_a_filter_runs_in_a_copy_of_its_directory(self, project: Path) -> None:
        create("tools/flip.py", text="import filter_helper")
        create("tools/filter_helper.py", "tools/table.txt", "tools/sh", "shared.txt", "private.txt")
        arguments = {
            "table.txt": "./table.txt",
            "flip.py": "./flip.py",
            "sh": "./sh",
            "../shared.txt": "./../shared.txt",
            f"{project}/private.txt": f"{project}/private.txt",  # a file of the host
            "--strength=2": "--strength=2",
        }
        attack = {"kind": "filter", "command": ["sh", *arguments], "directory": "tools"}
        prepared = prepared_with(attack=attack)

        files = select_files(prepared, ATTACKERS)
        on_host = tables_on_host(prepared)["attack"]

        in_tools = {"flip.py", "filter_helper.py", "table.txt", "sh"}
        assert sent(files) == {"project/shared.txt", *(f"project/tools/{n}" for n in in_tools)}
        assert on_host["directory"] == "./files/project/tools"
        assert on_host["command"] == ["sh", *arguments.values()]  # the program is on the PATH

    @pytest.mark.usefixtures("project")
    def test_a_filter_whose_directory_is_not_sent_runs_next_to_the_files(self) -> None:
        create("tools/flip", "empty/.keep")
        attack = {"kind": "filter", "command": ["../tools/flip"], "directory": "empty"}

        on_host = tables_on_host(prepared_with(attack=attack))["attack"]

        assert (on_host["directory"], on_host["command"]) == (".", ["./files/tools/flip"])

    def test_a_missing_directory_means_the_working_directory(self, project: Path) -> None:
        create("flip.py")
        prepared = prepared_with()
        attack = Filter((sys.executable, "flip.py"))
        prepared = replace(prepared, experiment=replace(prepared.experiment, attack=attack))

        assert tables_on_host(prepared)["attack"]["command"][0] == "python"
        assert sent(select_files(prepared, ATTACKERS)) == {"project/flip.py"}
        assert script_directory(prepared.experiment) == project


@pytest.mark.usefixtures("project")
class TestTrainingData:
    """With fixed tasks, the server sends each device only its own subset."""

    @staticmethod
    def prepared(attack: dict[str, Any]) -> PreparedRun:
        rows = [f"{row % 5},{row % 3},{row % 2}\n" for row in range(60)]
        create("train.csv", text="x,y,label\n" + "".join(rows))
        tables = {
            "problem": {"kind": "softmax-regression", "data": "train.csv", "split": "iid"},
            "coding": {"kind": "cyclic", "load": 1, "tasks": "fixed"},
        }
        return prepared_with(**tables, attack=attack)

    @pytest.mark.parametrize(
        ("kind", "expected"),
        [("sign-flip", False), ("alie", True), ("straggler", True), ("plugin", True)],
    )
    def test_is_sent_only_for_an_attack_that_may_use_it(self, kind: str, expected: bool) -> None:
        prepared = self.prepared({"kind": plugin("attack") if kind == "plugin" else kind})

        assert needs_training_data(prepared, ATTACKERS) is expected
        assert needs_training_data(prepared, attackers=[]) is False

    def test_is_never_sent_for_an_external_program_or_without_an_attack(self) -> None:
        prepared = self.prepared({"command": ["sh"]})
        without_attack = replace(prepared.experiment, attack=None, devices=Devices(count=6))

        assert not needs_training_data(prepared, ATTACKERS)
        assert not needs_training_data(replace(prepared, experiment=without_attack), ATTACKERS)

    def test_is_sent_only_if_a_process_lacks_a_subset(self) -> None:
        prepared = self.prepared({"kind": "alie"})

        assert not needs_training_data(prepared, [range(6)])
        assert needs_training_data(prepared, [range(6), range(5)])

    def test_a_backdoor_needs_it(self) -> None:
        prepared = self.prepared({"kind": "backdoor"})

        assert needs_training_data(prepared, [range(6)])
        assert not needs_training_data(prepared, attackers=[])
