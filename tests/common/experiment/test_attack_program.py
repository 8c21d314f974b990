"""A program in the place of an attack's kind is refused, with a remedy that runs it."""

import re
import shlex
import subprocess
from pathlib import Path

import pytest
import tomli_w
from support.cluster import summary_in
from support.expected_errors import raises
from support.samples import tables
from support.systems import needs_posix

from comlad.config import parse_overrides
from comlad.experiment import read_experiment_file
from comlad_lab.cli import main

pytestmark = needs_posix("filters need a POSIX system")

# This filter changes nothing, and leaves a trace next to itself.
SCRIPT = '#!/bin/sh\necho "$@" > "$(dirname "$0")/ran"\nexec cat\n'


@pytest.fixture
def project(tmp_path: Path) -> Path:
    """A directory with programs, which is not the working directory."""
    directory = tmp_path / "my project"
    directory.mkdir()
    for name, mode in [("evil", 0o755), ("evil.py", 0o755), ("unmarked", 0o644)]:
        (directory / name).write_text(SCRIPT)
        (directory / name).chmod(mode)
    return directory


def write(directory: Path, attack_line: str) -> Path:
    others = tables("rounds=1", "devices.byzantine=1")
    others.pop("attack", None)
    file = directory / "experiment.toml"
    file.write_text(f"{attack_line}\n{tomli_w.dumps(others)}")
    return file


def refusal(file: Path, *assignments: str) -> str:
    with raises("wrong-type", "attack.kind") as caught:
        read_experiment_file(file, parse_overrides(assignments))
    message = str(caught.value)
    assert "sign-flip" not in message  # no list of attacks
    return message


def run(file: Path, *options: str) -> None:
    out = file.with_name("out")
    main(["run", str(file), "--engine=inprocess", f"--out={out}", *options])
    assert summary_in(out)["experiment"]["attack"]["kind"] == "filter"


@pytest.mark.parametrize(
    ("line", "arguments"),
    [
        ('attack.kind = "./evil"', ""),
        ('attack = "./evil"', ""),
        ('attack.kind = "evil"', ""),
        ('attack.kind = "{project}/evil"', ""),
        ('attack.kind = "evil.py"', ""),
        ('attack.kind = "./evil --factor 2"', "--factor 2"),
        ('attack.kind = "./unmarked"', ""),
    ],
)
def test_a_file_gets_the_line_that_runs_the_program(
    project: Path, line: str, arguments: str
) -> None:
    message = refusal(write(project, line.format(project=project)))
    chmod = re.search(r"run (chmod .*), and set", message)

    if chmod:
        subprocess.run(shlex.split(chmod[1]), check=True)
    run(write(project, message.rpartition(" set ")[2]))

    assert bool(chmod) == ("unmarked" in line)
    assert (project / "ran").read_text() == f"{arguments}\n"


@pytest.mark.parametrize("assignment", ["attack.kind=./evil", "attack.kind=evil", "attack=./evil"])
def test_an_override_gets_the_options_that_run_the_program(
    project: Path, monkeypatch: pytest.MonkeyPatch, assignment: str
) -> None:
    monkeypatch.chdir(project)
    file = write(project.parent, 'attack = { kind = "alie", z = 1.5 }')

    options = refusal(file, assignment).partition(", use ")[2]
    run(file, *shlex.split(options))

    assert (project / "ran").exists()


def test_the_axis_of_a_study_gets_the_line_that_runs_the_program(
    project: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    write(project, 'attack.kind = "alie"')
    study = project / "study.toml"
    text = 'seeds = 1\nexperiment.from = "experiment.toml"\naxis.attack.mine = { LINE }'
    options = ["study", str(study), "--engine=inprocess", "--jobs=1", f"--out={project / 'out'}"]
    study.write_text(text.replace("LINE", 'attack.kind = "./evil"'))

    with pytest.raises(SystemExit):
        main(options)
    line = capsys.readouterr().err.strip().rpartition(" set ")[2]
    study.write_text(text.replace("LINE", line))
    main(options)

    assert (project / "ran").exists()


def test_a_file_does_not_hide_the_built_in_attack_of_its_name(project: Path) -> None:
    (project / "evil").rename(project / "alie")

    experiment = read_experiment_file(write(project, 'attack.kind = "alie"'))

    assert type(experiment.attack).__name__ == "ALittleIsEnough"


def test_a_misspelled_kind_is_not_a_program(project: Path) -> None:
    with raises("unknown-name", "attack.kind") as caught:
        read_experiment_file(write(project, 'attack.kind = "sign-flop"'))

    assert "did you mean 'sign-flip'" in str(caught.value)


def test_a_plugin_without_its_class_is_not_a_program(project: Path) -> None:
    (project / "evil.py").write_text("class Evil: ...")  # it keeps its executable bit

    with raises("invalid-value", "attack.kind") as caught:
        read_experiment_file(write(project, 'attack.kind = "./evil.py"'))

    assert "FILE.py:CLASS" in str(caught.value)
