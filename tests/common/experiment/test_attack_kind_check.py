"""A program in the place of an attack's kind is refused, with a remedy that runs it."""

from pathlib import Path

import pytest
import tomli_w
from support.cluster import summary_in
from support.expected_errors import raises
from support.samples import tables
from support.systems import needs_posix

from comlad.config.overrides import parse_overrides
from comlad.experiment.files import read_experiment_file
from comlad_cli.main import main

pytestmark = needs_posix("filters need a POSIX system")

# This filter changes nothing, and leaves a trace next to itself.
SCRIPT = '#!/bin/sh\necho "$@" > "$(dirname "$0")/ran"\nexec cat\n'


@pytest.fixture
def project(tmp_path: Path) -> Path:
    """A directory with a program, which is not the working directory."""
    directory = tmp_path / "my project"
    directory.mkdir()
    (directory / "evil").write_text(SCRIPT)
    (directory / "evil").chmod(0o755)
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


def run(file: Path) -> None:
    out = file.with_name("out")
    main(["run", str(file), "--engine=inprocess", f"--out={out}"])
    assert summary_in(out)["experiment"]["attack"]["kind"] == "filter"


@pytest.mark.parametrize(
    "line",
    [
        'attack.kind = "./evil"',
        'attack = "./evil"',
        'attack.kind = "{project}/evil"',
        'attack.kind = "./evil.py"',
        'attack.kind = "./evil --factor 2"',
    ],
)
def test_a_file_gets_the_setting_that_runs_the_program(project: Path, line: str) -> None:
    message = refusal(write(project, line.format(project=project)))

    command = message.rpartition(" parameter ")[2].replace("PROGRAM", "evil")
    run(write(project, f'attack = {{ kind = "filter", {command} }}'))

    assert "FILE.py:CLASS" in message
    assert (project / "ran").exists()


@pytest.mark.parametrize("assignment", ["attack.kind=./evil", "attack=./evil"])
def test_an_override_is_refused_too(project: Path, assignment: str) -> None:
    file = write(project, 'attack = { kind = "alie", z = 1.5 }')

    assert 'use the kind "filter"' in refusal(file, assignment)


def test_a_file_does_not_hide_the_built_in_attack_of_its_name(project: Path) -> None:
    (project / "evil").rename(project / "alie")

    experiment = read_experiment_file(write(project, 'attack.kind = "alie"'))

    assert type(experiment.attack).__name__ == "ALittleIsEnough"


def test_a_misspelled_kind_is_not_a_program(project: Path) -> None:
    with raises("unknown-name", "attack.kind") as caught:
        read_experiment_file(write(project, 'attack.kind = "sign-flop"'))

    assert "did you mean 'sign-flip'" in str(caught.value)
