"""Every command that takes an experiment, with every example.

A command either gives the same model and bytes as `comlad.run`, or refuses the example before it
trains. Commands and examples are discovered: a new example is tested with every command, and a new
command fails a test until it has an entry in `MODES`.
"""

import csv
import json
import math
import re
import shlex
import subprocess
import sys
import tomllib
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, patch

import pytest
import tomli_w
from support.cluster import summary_in
from support.command_lines import PROGRAMS, help_of
from support.example_copies import EXAMPLES, copy_examples
from support.notices import codes
from support.study_samples import thread

import comlad
from comlad.errors import ConfigError
from comlad.experiment.files import read_experiment_file
from comlad_cli.subcommands import COMMANDS
from comlad_deploy.namespaces import check_requirements
from comlad_server.setup.prepare import prepare

FILE = "small.toml"  # an example's experiment with fewer devices
# This program replaces an external attacker, whose packages would have to be downloaded.
ATTACKER = f"""#!/bin/sh
exec {shlex.quote(sys.executable)} -m comlad_device.byzantine --attack=sign-flip --insecure
"""


@dataclass(frozen=True)
class Example:
    """A TOML file in examples/, and the properties that decide which commands accept it."""

    path: Path
    traits: frozenset[str]

    @classmethod
    def read(cls, path: Path) -> Example:
        tables = tomllib.loads(path.read_text("utf-8"))
        problem = tables.get("problem", {})
        attack = tables.get("attack", {})
        code = "".join(file.read_text("utf-8") for file in path.parent.glob("*.py"))
        has_tables = path.parent.name == "hospitals"  # only write_tables.py imports scikit-learn
        has_script = problem.get("kind") == "script"
        is_study = "experiment" in tables or "from" in tables
        traits = {
            "study": is_study,
            "experiment": not is_study,
            "script": has_script,
            "built-in problem": "problem" in tables and not has_script,
            "no command": has_script and "command" not in tables["devices"],
            "no initial file": has_script and "initial" not in problem,
            "private tables": has_tables,
            "custom attack": "./" in json.dumps(attack),
            "external attack": "command" in attack and "kind" not in attack,
            "filter": attack.get("kind") == "filter",
            "torch": re.search(r"(?m)^(import|from) (torch|transformers)", code) is not None,
            "slow script": has_script and "sklearn" in code and not has_tables,
        }
        return cls(path, frozenset(name for name, applies in traits.items() if applies))

    @property
    def name(self) -> str:
        return f"{self.path.parent.name}/{self.path.stem}"

    def small_tables(self) -> dict[str, Any]:
        """The file's tables with few rounds and devices; starting processes takes the most time."""
        tables = tomllib.loads(self.path.read_text("utf-8"))
        if "study" in self.traits:
            return tables | {"seeds": 1, "experiment": tables.get("experiment", {}) | {"rounds": 2}}

        devices = {key: value for key, value in tables["devices"].items() if key == "command"}
        if "custom attack" in self.traits:
            return tables | {"rounds": 2, "devices": devices | {"count": 3, "byzantine": 1}}
        for name in ("aggregator", "attack", "coding"):
            tables.pop(name, None)
        return tables | {"rounds": 2, "devices": devices | {"count": 1}}


def discover_examples() -> Iterator[Example]:
    """All examples except repetitions and the scripts that import PyTorch.

    Such a script joins a run like any other, but starts slowly. test_examples.py runs it.
    """
    seen = []
    for path in sorted(EXAMPLES.glob("*/*.toml")):
        example = Example.read(path)
        is_slow = {"script", "torch"} <= example.traits
        if path.name == "pyproject.toml" or is_slow:
            continue

        # Some examples differ only in the tables that `small_tables` removes.
        contents = path.parent, example.traits, example.small_tables() | {"name": ""}
        if contents not in seen:
            seen.append(contents)
            yield example


@dataclass(frozen=True)
class Copy:
    """A copy of an example's folder with FILE, its data and its initial model."""

    example: Example
    directory: Path

    def reference(self) -> dict[str, Any]:
        """The summary of the example's run with `comlad.run`, whose results are in reference/."""
        out = self.directory / "reference"
        if not out.exists():
            is_external = "external attack" in self.example.traits
            engine: Any = "processes" if is_external else "inprocess"
            comlad.run(FILE, engine=engine, out=out, progress=False)
        return summary_in(out)

    def assert_same_run(self, run: dict[str, Any]) -> None:
        """Compare a summary, or a run in a study's results.json, with the reference."""
        expected = self.reference()
        assert run["model_sha256"] == expected["model_sha256"]
        for direction in ("up", "down"):
            assert run["bytes"][direction]["payload"] == expected["bytes"][direction]["payload"]


@pytest.fixture(scope="module")
def copy_of(tmp_path_factory: pytest.TempPathFactory) -> Callable[[Example], Copy]:
    @cache
    def prepare_copy(example: Example) -> Copy:
        folder = example.path.parent.name
        directory = copy_examples(tmp_path_factory.mktemp(folder), rounds=2) / folder
        (directory / FILE).write_text(tomli_w.dumps(example.small_tables()), "utf-8")
        study = {"seeds": 1, "experiment": {"from": FILE}}
        (directory / "study.toml").write_text(tomli_w.dumps(study), "utf-8")

        for program in directory.glob("*.js"):
            program.write_text(ATTACKER)
        if "filter" in example.traits:
            subprocess.run(["cc", "-o", "flip", "flip.c"], cwd=directory, check=True)
        if "no command" in example.traits:
            subprocess.run([sys.executable, "initial.py"], cwd=directory, check=True)
        if folder == "shards":
            subprocess.run([sys.executable, "write_shards.py"], cwd=directory, check=True)
        if folder == "hospitals":
            subprocess.run([sys.executable, "write_tables.py"], cwd=directory, check=True)
        return Copy(example, directory)

    return prepare_copy


def call(command: str) -> None:
    program, *arguments = command.split()
    PROGRAMS[program](arguments)


def check_summary(copy: Copy, out: Path) -> None:
    copy.assert_same_run(summary_in(out))


def check_study(copy: Copy, out: Path) -> None:
    runs = json.loads((out / "results.json").read_text("utf-8"))["runs"]
    assert [run["failure"] for run in runs] == [None] * len(runs)
    with (out / "table.csv").open(encoding="utf-8") as file:
        # A custom compressor has no lower bound.
        cells = [cell for cell in csv.DictReader(file) if cell["value"] != "payload bits bound"]
    assert cells
    assert all(math.isfinite(float(cell["mean"])) for cell in cells)
    if "experiment" in copy.example.traits:
        (run,) = runs
        copy.assert_same_run(run)
        assert run["uplink"][-1] == run["bytes"]["up"]["message"]


def check_manifests(copy: Copy, out: Path) -> None:
    """The pods have all files that the server needs to start."""
    prepare(read_experiment_file(out / "files" / "experiment.toml"))


def check_replay(copy: Copy, out: Path) -> None:
    assert json.loads((out / "report.json").read_text("utf-8"))["replay"]["equal"]


@dataclass(frozen=True)
class Mode:
    """One way to use a command.

    Args:
        command: The command line.
        refuses: Maps traits of examples to a part of the error message. The first match applies.
        check: Checks the output directory if the example is accepted.
        only_for: If set, an example that is accepted needs one of these traits to be tested. For
            any other example, a different mode or the reference run starts the same processes.
    """

    command: str
    refuses: dict[str, str]
    check: Callable[[Copy, Path], None] = lambda copy, out: None
    only_for: tuple[str, ...] = ()

    @property
    def reads_run(self) -> bool:
        """Whether the command takes the experiment from the output directory of a run."""
        return "reference" in self.command.split()

    def refusal(self, example: Example) -> str | None:
        return next((text for trait, text in self.refuses.items() if trait in example.traits), None)

    def covers(self, example: Example) -> bool:
        if self.reads_run and example.traits & {"study", "no command"}:
            return False
        is_selected = not self.only_for or bool(example.traits & set(self.only_for))
        return is_selected or self.refusal(example) is not None


NO_STUDY = {"study": "run it with comlad study"}
LOCAL_RUN = NO_STUDY | {"no command": "set devices.command"}
SIMULATION = LOCAL_RUN | {"external attack": "--engine processes"}
MODES = {
    "run-inprocess": Mode(
        f"comlad run {FILE} --engine=inprocess {{out}}",
        SIMULATION,
        check_summary,
        only_for=("built-in problem",),
    ),
    "run-processes": Mode(
        f"comlad run {FILE} {{out}}", LOCAL_RUN, check_summary, only_for=("private tables",)
    ),
    "bandwidth-loopback": Mode(
        f"comlad bandwidth {FILE} --loopback {{out}}", LOCAL_RUN, check_study
    ),
    "bandwidth-link": Mode(
        f"comlad bandwidth {FILE} --link=cable {{out}}",
        LOCAL_RUN,
        check_study,
        only_for=("script",),
    ),
    "study": Mode(
        f"comlad study {FILE} {{out}}", {"experiment": "experiment.from = "}, check_study
    ),
    "study-from": Mode(
        "comlad study study.toml {out}",
        {
            "study": "not an experiment",
            "no command": "set devices.command",
            "external attack": "processes",
        },
        check_study,
    ),
    "report-replay": Mode(
        "comlad report reference --replay {out}",
        {"external attack": "remove --replay"},
        check_replay,
    ),
    "check": Mode(
        f"comlad check --experiment={FILE}",
        NO_STUDY | {"built-in problem": "comlad run", "no command": "-- python train.py"},
    ),
    "kubernetes": Mode(
        f"comlad kubernetes --experiment={FILE} {{out}}",
        LOCAL_RUN | {"external attack": "sign-flip"},
        check_manifests,
    ),
    "server": Mode(
        f"comlad-server --experiment={FILE} --listen=127.0.0.1:0 {{out}}",
        NO_STUDY | {"no initial file": "comlad.save_initial"},
    ),
}
# The modes for a script whose imports take seconds. The faster scripts cover the other modes.
SLOW_SCRIPT_MODES = ("bandwidth-loopback", "kubernetes", "server")
# `comlad run` starts this program with the experiment, so the examples with an attack cover it.
INDIRECTLY_TESTED = {"comlad-byzantine"}


def cells() -> Iterator[Any]:
    for example in discover_examples():
        marks = [pytest.mark.torch] if "torch" in example.traits else []
        for name, mode in MODES.items():
            is_left_out = "slow script" in example.traits and name not in SLOW_SCRIPT_MODES
            if mode.covers(example) and not is_left_out:
                yield pytest.param(example, mode, id=f"{example.name}-{name}", marks=marks)


@pytest.fixture
def without_slow_steps() -> Iterator[None]:
    """Skip the steps that do not depend on the example: new interpreters, images and waiting."""
    with (
        patch("comlad_cli.study.runner.worker_processes", lambda *_: thread(1)),
        patch("comlad_cli.output.figures.StyledFigure.save_reproducibly"),
        patch("comlad_server.server.run_program", AsyncMock()),  # waits for devices
        patch("comlad_server.cli._configure_memory"),
    ):
        yield


def test_every_command_that_takes_an_experiment_has_a_mode() -> None:
    commands = {f"comlad {command.name}" for command in COMMANDS} | set(PROGRAMS)
    takes_file = re.compile(r"--experiment FILE|(EXPERIMENT|STUDY)\.toml")
    expected = {command for command in commands if takes_file.search(help_of(*command.split()))}

    lines = [mode.command for mode in MODES.values()]
    tested = {name for name in expected if any(line.startswith(f"{name} ") for line in lines)}

    assert {"comlad run", "comlad-server"} <= expected
    assert expected - tested == INDIRECTLY_TESTED


@pytest.mark.long
@pytest.mark.integration
@pytest.mark.usefixtures("without_slow_steps")
@pytest.mark.parametrize(("example", "mode"), list(cells()))
def test_works_or_refuses_before_training(
    example: Example,
    mode: Mode,
    *,
    copy_of: Callable[[Example], Copy],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    copy = copy_of(example)
    monkeypatch.chdir(copy.directory)
    if mode.reads_run:
        copy.reference()
    out = tmp_path / "out"
    command = mode.command.format(out=f"--out={out}")
    refusal = mode.refusal(example)
    capsys.readouterr()

    if refusal is None:
        if "--link" in command:
            skip_without_emulation()
        call(command)
        mode.check(copy, out)
    else:
        with pytest.raises(SystemExit) as ended:
            call(command)
        (line,) = capsys.readouterr().err.splitlines()
        assert refusal in line
        assert ended.value.code == 2
        assert not out.exists()


@pytest.mark.long
@pytest.mark.usefixtures("without_slow_steps")
def test_the_server_says_that_it_does_not_start_an_external_attacker(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    file = EXAMPLES / "attacker" / "device.toml"

    PROGRAMS["comlad-server"]([f"--experiment={file}", "--listen=127.0.0.1:0", f"--out={tmp_path}"])

    assert "server-ignores-setting" in codes(caplog)


def skip_without_emulation() -> None:
    try:
        check_requirements()
    except ConfigError as error:
        pytest.skip(f"NOT TESTED HERE: {error}")
