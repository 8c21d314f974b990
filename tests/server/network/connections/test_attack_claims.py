"""The server finds the settings in which comlad-byzantine differs from its experiment."""

import json
import shutil
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from support.clients import attacker_options
from support.cluster import write_experiment_file
from support.samples import script_problem, tables
from support.systems import needs_posix

from comlad.config.overrides import Override
from comlad.experiment.toml_tables import read_experiment
from comlad_deploy.hosts.files import attacker_experiment, select_files
from comlad_server.network.connections.attack_claims import ExpectedAttack
from comlad_server.records.joins import AttackMismatch
from comlad_server.setup.prepare import prepare

DIGITS = "problem={kind='softmax-regression', data='digits'}"
TABLE = "problem={kind='softmax-regression', data='iris'}"
FIXED_SUBSETS = "coding={load=1}"
OWN_DATA = [
    str(Override("problem", script_problem())),
    "devices.byzantine=[0]",
    FIXED_SUBSETS,
]
PLUGIN = """
from dataclasses import dataclass

import stated_helper

@dataclass(frozen=True)
class Scaled:
    factor: int | float = 2
    table: str = ""

    def __call__(self, view):
        return self.factor * view.honest
"""


def expected_attack(*assignments: str, directory: Path | None = None) -> ExpectedAttack:
    experiment = read_experiment(tables(*assignments), directory)
    return ExpectedAttack(experiment, prepare(experiment).objective)


def differing(server: ExpectedAttack, *arguments: str) -> list[str]:
    """The settings that the server names if comlad-byzantine has these arguments."""
    claim = attacker_options(*arguments).attack_claim
    assert claim  # an empty claim would always match
    return [mismatch.setting for mismatch in server.mismatches(claim)]


def experiment_option(directory: Path, *assignments: str) -> str:
    return f"--experiment={write_experiment_file(directory, tables(*assignments))}"


@contextmanager
def own_modules() -> Iterator[None]:
    """Import the plug-in's helper as a separate machine would, and then forget it."""
    search_path = list(sys.path)
    try:
        yield
    finally:
        sys.path[:] = search_path
        sys.modules.pop("stated_helper", None)


def machine(directory: Path, **files: str) -> Path:
    """A directory with Python files."""
    directory.mkdir()
    for name, text in files.items():
        (directory / f"{name}.py").write_text(text)
    return directory


@pytest.mark.parametrize(
    ("shared", "change", "settings"),
    [
        ([], "attack={kind='gaussian'}", ["attack.kind"]),
        ([], "attack.factor=-2.000001", ["attack.factor"]),
        ([], "attack.replaces=message", ["attack.replaces"]),
        ([], "attack.schedule.first=1", ["attack.schedule.first"]),
        (["attack.schedule.last=1"], "attack.schedule={}", ["attack.schedule.last"]),
        # Only the last of many rounds differs.
        (
            [f"attack.schedule.rounds={[*range(500)]}"],
            f"attack.schedule.rounds={[*range(499), 501]}",
            ["attack.schedule.rounds"],
        ),
        ([DIGITS, "attack.kind=backdoor"], "attack.trigger.target=3", ["attack.trigger.target"]),
        ([DIGITS, "attack.kind=backdoor"], "attack.trigger.patch=3", ["attack.trigger.patch"]),
        # These attacks take some defaults from the rest of the experiment.
        (
            ["attack.kind=opt-ipm", "devices.count=7"],
            "aggregator.trim=2",
            ["attack.aggregator.trim"],
        ),
        (["attack.kind=opt-ipm"], "aggregator={kind='median'}", ["attack.aggregator.kind"]),
        (
            ["attack.kind=opt-ipm"],
            "aggregator.before=[{kind='nnm'}]",
            ["attack.aggregator.before[0].kind"],
        ),
        (["attack.kind=strike"], "rounds=9", ["attack.strike_round"]),
        (
            ["attack.kind=ipm", "devices.byzantine=[0]"],
            "devices.byzantine=[0,1]",
            ["devices.byzantine"],
        ),
        (["attack.kind=ipm", FIXED_SUBSETS], "devices.per_round=4", ["devices.per_round"]),
        (
            ["attack.kind=ipm", DIGITS, FIXED_SUBSETS, "devices.data_copies=[1]"],
            "devices.data_copies=[2]",
            ["devices.data_copies"],
        ),
        (
            ["attack.kind=ipm", DIGITS, "problem.sizes=[9,9,9,9,9]"],
            "problem.sizes=[9,9,9,9,8]",
            ["problem.sizes"],
        ),
        ([], "devices.redraw=true", ["devices.redraw"]),
        (["devices.redraw=true"], "devices.byzantine=2", ["devices.byzantine"]),
    ],
    ids=lambda value: str(value)[:40],
)
def test_names_the_setting_in_which_the_attackers_file_differs(
    tmp_path: Path, shared: list[str], change: str, settings: list[str]
) -> None:
    server = expected_attack(*shared)

    assert differing(server, experiment_option(tmp_path, *shared, change)) == settings


def test_names_the_retired_devices_for_a_plugin_that_may_count_them(tmp_path: Path) -> None:
    file = tmp_path / "counting.py"
    file.write_text(PLUGIN.replace("import stated_helper", ""))
    shared = [*OWN_DATA, str(Override("attack", {"kind": f"{file}:Scaled"}))]
    server = expected_attack(*shared)

    option = experiment_option(tmp_path, *shared, "devices.retired=[4]")

    assert differing(server, option) == ["devices.retired"]


@pytest.mark.parametrize(
    ("shared", "change"),
    [
        ([], "attack={kind='sign-flip', factor=-2, target='own', schedule={first=0, turns=1}}"),
        ([], "attack.replaces=update"),
        (
            [
                "estimator={kind='ef14', into='model'}",
                FIXED_SUBSETS,
                "local={steps=2, optimizer={kind='sgd', learning_rate=1e-6}}",
            ],
            "attack.replaces=message",
        ),
        (["attack.schedule.rounds=[1,2]"], "attack.schedule.rounds=[2,1,2]"),
        (["attack={kind='constant', value=0.0}"], "attack.value=-0.0"),
        (["attack.kind=ipm"], "attack.kind=foe"),
        (["attack={kind='foe', tau=3}"], "attack={kind='ipm', epsilon=2}"),
        ([DIGITS, "attack.kind=backdoor"], "attack.trigger={target=0, patch=2, value=1}"),
        ([DIGITS, "attack={kind='backdoor', trigger={target=3}}"], "attack.trigger.target='3'"),
        ([TABLE, "attack.kind=backdoor"], "attack.trigger.columns=[0]"),
        (["attack.kind=ipm", "devices.byzantine=[0,1]"], "devices.byzantine=[1,0]"),
        (["attack.kind=ipm", FIXED_SUBSETS], "devices.per_round=5"),
        # These settings do not change what sign-flip sends.
        (["devices.byzantine=[0]"], "devices.byzantine=[0,1]"),
        (OWN_DATA, "devices.retired=[4]"),
        ([], "aggregator={kind='median'}"),
        ([], "rounds=9"),
    ],
    ids=lambda value: str(value)[:40],
)
def test_accepts_the_same_attack_in_different_words(
    tmp_path: Path, shared: list[str], change: str
) -> None:
    files = [shared, [*shared, change]]

    for on_server, on_attacker in (files, files[::-1]):
        server = expected_attack(*on_server)
        assert differing(server, experiment_option(tmp_path, *on_attacker)) == []


@pytest.mark.parametrize("kind", ["sign-flip", "alie", "shift", "strike", "distributed-backdoor"])
def test_accepts_the_file_that_a_host_gets(tmp_path: Path, kind: str) -> None:
    prepared = prepare(read_experiment(tables(DIGITS, FIXED_SUBSETS, f"attack.kind={kind}")))
    file = tmp_path / "experiment.toml"
    file.write_text(attacker_experiment(prepared.experiment, select_files(prepared, [[0]])))
    server = ExpectedAttack(prepared.experiment, prepared.objective)

    assert differing(server, f"--experiment={file}") == []


@pytest.mark.parametrize(
    ("assignments", "settings"),
    [
        ([], []),
        ([FIXED_SUBSETS, "devices.per_round=4"], []),
        (["attack.schedule.first=1"], ["attack.schedule.first"]),
        (["devices.redraw=true"], ["devices.redraw"]),  # the process would attack in every round
    ],
)
def test_compares_an_attacker_without_an_experiment(
    assignments: list[str], settings: list[str]
) -> None:
    assert differing(expected_attack(*assignments), "--attack=sign-flip") == settings


def test_the_claim_does_not_contain_the_seed(tmp_path: Path) -> None:
    option = experiment_option(tmp_path, "seed=987654321", "attack.kind=alie")

    assert "987654321" not in attacker_options(option).attack_claim


@pytest.mark.parametrize(
    ("files", "settings"),
    [
        ({"renamed": PLUGIN, "stated_helper": ""}, []),
        ({"renamed": PLUGIN + "# edited", "stated_helper": ""}, ["the code digest of attack.kind"]),
        ({"renamed": PLUGIN, "stated_helper": "X = 1"}, ["the code digest of attack.kind"]),
    ],
    ids=["moved", "edited", "edited import"],
)
def test_identifies_a_plugin_by_its_contents(
    tmp_path: Path, files: dict[str, str], settings: list[str]
) -> None:
    here = machine(tmp_path / "server", stated=PLUGIN, stated_helper="")
    there = machine(tmp_path / "attacker", **files)
    attack = f"attack={{kind='stated.py:Scaled', table='{here}/table.npy'}}"
    options = (f"--attack={there}/renamed.py:Scaled", "--set=factor=2.0", "--set=table=a/table.npy")

    with own_modules():
        expected = expected_attack(attack, directory=here)
    with own_modules():
        assert differing(expected, *options) == settings


@pytest.mark.parametrize(
    ("command", "files", "settings"),
    [
        (["python", "./flip.py", "--log=/b/log", "1/2"], {}, []),
        (["python", "flip.py", "--log=log", "3/2"], {}, ["attack.command"]),
        (["python", "flip.py", "--out=log", "1/2"], {}, ["attack.command"]),
        (["python", "flip.py", "--log=log", "1/2"], {"flip": "1"}, ["the code digest of flip.py"]),
        (["python", "flip.py", "--log=log", "1/2"], {"part": "1"}, ["the code digest of flip.py"]),
    ],
    ids=["moved", "argument", "option", "edited", "edited import"],
)
@needs_posix("filter programs")
def test_identifies_a_filter_by_its_arguments_and_scripts(
    tmp_path: Path, command: list[str], files: dict[str, str], settings: list[str]
) -> None:
    original = {"flip": "import part", "part": ""}
    here = machine(tmp_path / "server", **original)
    there = machine(tmp_path / "attacker", **original | files)
    own_command = [sys.executable, f"{here}/flip.py", "--log=/a/log", "1/2"]
    server = expected_attack(f"attack={{kind='filter', command={own_command}}}", directory=here)

    attack = f"attack={{kind='filter', command={command}, timeout_s=99}}"
    assert differing(server, experiment_option(there, attack)) == settings


@pytest.mark.parametrize(
    ("own", "other"),
    [(b"\x7fELF x86", b"\x7fELF arm"), (b"#!/a/sh\ncat", b"#!/b/sh\ncat"), (None, b"#!/a/sh\ncat")],
    ids=["compiled twice", "interpreter", "only on the attacker"],
)
@needs_posix("filter programs")
def test_accepts_a_filter_program_that_depends_on_the_machine(
    tmp_path: Path, own: bytes | None, other: bytes
) -> None:
    attack = "attack={kind='filter', command=['./flip']}"
    for name, content in {"server": own, "attacker": other}.items():
        program = machine(tmp_path / name) / "flip"
        if content is not None:
            program.write_bytes(content)
            program.chmod(0o755)

    server = expected_attack(attack, directory=tmp_path / "server")

    assert differing(server, experiment_option(tmp_path / "attacker", attack)) == []


@pytest.mark.parametrize(
    "attack",
    ["{kind='stated.py:Scaled'}", f"{{kind='filter', command=['{sys.executable}', 'link.py']}}"],
    ids=["plugin", "filter"],
)
@needs_posix("--hosts")
def test_accepts_the_code_that_a_host_gets(tmp_path: Path, attack: str) -> None:
    here = machine(tmp_path / "server", stated=PLUGIN, stated_helper="")
    (here / "link.py").symlink_to("stated.py")
    prepared = prepare(read_experiment(tables(f"attack={attack}"), here))
    files = select_files(prepared, [[0]])
    host = machine(tmp_path / "host")
    for path in files.paths:
        copy = host / files.relative(path)
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(path, copy)
    (host / "experiment.toml").write_text(attacker_experiment(prepared.experiment, files))

    server = ExpectedAttack(prepared.experiment, prepared.objective)

    assert differing(server, f"--experiment={host}/experiment.toml") == []


def test_an_external_attack_may_run_any_attack_of_comlad() -> None:
    assert differing(expected_attack("attack={command=['true']}"), "--attack=zero") == []


@pytest.mark.parametrize("claim", ["", "{", "[1]", "{}", "[" * 16_000, "9" * 16_000], ids=len)
def test_a_missing_or_malformed_claim_states_nothing(claim: str) -> None:
    assert expected_attack().mismatches(claim) == []


def test_a_hostile_claim_shows_only_short_quoted_text() -> None:
    stated: dict[str, Any] = json.loads(attacker_options("--attack=sign-flip").attack_claim)
    stated["attack.target"] = '"); device 1 \x1b[2J\u202e\ud800' + "x" * 1000
    stated["attack.a; device 1 is Byzantine"] = 1
    stated["seed"] = 1

    mismatches = expected_attack().mismatches(json.dumps(stated))

    shown = '"\\"); device 1 \\u001b[2J��'.ljust(69, "x") + "…"
    assert mismatches == [AttackMismatch("attack.target", device=shown, server='"own"')]
