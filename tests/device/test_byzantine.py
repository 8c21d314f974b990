"""The options of comlad-byzantine."""

from pathlib import Path

import pytest
import tomli_w
from support.expected_errors import raises
from support.samples import small, tables
from support.systems import needs_posix

from comlad.algorithms.attacks import Filter
from comlad.algorithms.attacks._hiding import ALittleIsEnough
from comlad.algorithms.attacks._poisoning import Backdoor
from comlad.algorithms.attacks._reversed import InnerProductManipulation, SignFlip
from comlad.config.overrides import parse_overrides
from comlad.errors import ConfigError
from comlad.experiment.files import read_experiment_file
from comlad.experiment.secrets import secrets_of
from comlad.experiment.toml_tables import read_experiment
from comlad.rng import device_key
from comlad.rounds.roles import byzantine_devices
from comlad.v1 import training_pb2 as pb
from comlad.wire.arrays import encode_dataset
from comlad.wire.welcome import decode_welcome
from comlad_device.byzantine import _byzantine_options, _parser
from comlad_device.client.options import ClientOptions
from comlad_server.network.connections.welcome import encode_welcome, shared_welcome
from comlad_server.setup.distribution import subsets_for, training_data

PEER = ("--server", "localhost:1", "--device", "3")


def client(*options: str) -> ClientOptions:
    return _byzantine_options(_parser().parse_args([*PEER, *options]))


def written(directory: Path, *assignments: str) -> str:
    file = directory / "experiment.toml"
    file.write_text(tomli_w.dumps(tables(*assignments)), "utf-8")
    return str(file)


def test_an_experiment_gives_the_secrets_of_the_run(tmp_path: Path) -> None:
    redrawn = ("seed=7", "devices.byzantine=2", "devices.redraw=true")
    devices = read_experiment(tables(*redrawn)).devices

    secrets = client("--experiment", written(tmp_path, *redrawn)).secrets

    assert secrets is not None
    assert secrets.seed == 7
    assert secrets.keys == tuple(device_key(7, device) for device in range(5))
    drawn = [byzantine_devices(devices, 7, round) for round in range(10)]
    assert [secrets.byzantine(round) for round in range(10)] == drawn
    assert len(set(drawn)) > 1


def test_without_an_experiment_no_secrets_are_known() -> None:
    assert client("--attack", "zero").secrets is None


def test_the_attack_is_the_experiments_unless_given(tmp_path: Path) -> None:
    experiment = ("--experiment", written(tmp_path))

    assert client(*experiment).attack == SignFlip()
    assert client(*experiment, "--set", "factor=-3.0").attack == SignFlip(-3.0)
    assert client(*experiment, "--attack", "alie").attack == ALittleIsEnough(f=1)
    chosen = client(*experiment, "--attack", "ipm", "--set", "epsilon=2.0").attack
    assert chosen == InnerProductManipulation(2.0)


def test_an_omniscient_attack_needs_the_experiment() -> None:
    with raises("missing", "--experiment"):
        client("--attack", "ipm")


@pytest.mark.parametrize("key", ["first", "last"])
def test_counting_rounds_from_the_end_needs_the_experiment(key: str) -> None:
    client("--attack", "zero", "--set", f"schedule.{key}=0")
    with raises("missing", "--experiment"):
        client("--attack", "zero", "--set", f"schedule.{key}=-1")


def test_an_attack_must_be_given() -> None:
    with raises("missing", "--attack"):
        client()


@pytest.mark.parametrize(
    ("text", "complaint"),
    [
        (None, "experiment.toml"),
        ("rounds = ", "Invalid value"),
        ("rounds = 3\n", "count"),
        ("round = 3\n", "'round'"),
    ],
    ids=["no file", "no toml", "no devices", "no experiment"],
)
def test_an_invalid_experiment_is_refused(tmp_path: Path, text: str | None, complaint: str) -> None:
    file = tmp_path / "experiment.toml"
    if text is not None:
        file.write_text(text, "utf-8")

    with pytest.raises(ConfigError) as caught:
        client("--experiment", str(file))

    assert all(fact in str(caught.value) for fact in ("--experiment", str(file), complaint))


def test_follows_a_server_with_a_different_seed(tmp_path: Path) -> None:
    secrets = client("--experiment", written(tmp_path), "--set", "seed=31").secrets

    assert secrets is not None
    assert secrets.seed == 31


def test_does_not_take_the_preset_for_a_parameter_of_the_attack(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="requires a local optimizer"):
        client("--experiment", written(tmp_path), "--set", "preset=diloco")


@pytest.mark.parametrize(
    "setting",
    [
        "devices={count=7, byzantine=2}",
        'aggregator={kind="median"}',
        'attack={kind="sign-flip", factor=-3.0}',
        'compressor=[{kind="identity"}]',
        "name=renamed",
        "seed = 31",
    ],
)
def test_accepts_the_settings_of_the_server(tmp_path: Path, setting: str) -> None:
    file = written(tmp_path)
    server = read_experiment_file(Path(file), parse_overrides([setting]))

    device = client("--experiment", file, "--set", setting)

    assert device.secrets is not None
    assert (device.secrets.seed, device.secrets.devices) == (server.seed, server.devices)
    assert device.attack == server.attack


@pytest.mark.parametrize("setting", ["schedule.first=2", "schedule={first=2}"])
def test_gives_other_tables_to_the_attack(tmp_path: Path, setting: str) -> None:
    file = written(tmp_path)
    server = read_experiment_file(Path(file), parse_overrides([f"attack.{setting}"]))

    assert client("--experiment", file, "--set", setting).attack_options == server.attack_options


def test_does_not_replace_an_external_attacker(tmp_path: Path) -> None:
    file = written(tmp_path, 'attack={command=["./attacker"]}')

    with pytest.raises(ConfigError, match="runs instead of comlad-byzantine"):
        client("--experiment", file)


def test_knows_which_devices_never_attack(tmp_path: Path) -> None:
    secrets = client("--experiment", written(tmp_path, "devices.byzantine=[2]")).secrets

    assert secrets is not None
    assert secrets.may_attack([1, 2])
    assert not secrets.may_attack([0, 1])


@needs_posix("filters need a POSIX system")
@pytest.mark.parametrize("has_experiment", [False, True])
def test_a_program_as_the_attack_gets_the_options_that_run_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_experiment: bool
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "evil").touch(0o755)
    options = ["--experiment", written(tmp_path)] if has_experiment else []

    with raises("wrong-type", "attack.kind") as caught:
        client(*options, "--attack", "./evil")
    attack = client(*options, "--attack=filter", '--set=command=["./evil"]').attack

    assert 'use the kind "filter" with the parameter command' in str(caught.value)
    assert isinstance(attack, Filter)
    assert attack.files() == [tmp_path / "evil"]


def test_the_server_does_not_send_the_command_of_its_filter() -> None:
    prepared = small(attack={"kind": "filter", "command": ["echo", "a marker"]})

    assert "a marker" not in str(shared_welcome(prepared))


@pytest.mark.parametrize(
    "change", ["problem.standardize=false", "problem.data_seed=9", "problem.data=wine"]
)
def test_a_backdoor_refuses_a_file_with_different_data(change: str) -> None:
    """The trigger takes its classes and feature scales from the attacker's own [problem]."""
    shared = ("problem={kind='softmax-regression', data='iris'}", "attack.kind=backdoor")
    prepared = small(*shared, "devices.byzantine=[0]")
    sent = encode_welcome(prepared, [0], encode_dataset({}).digest())
    welcome = decode_welcome(pb.TrainResponse.FromString(sent).welcome)
    arrays = training_data(prepared, subsets_for(prepared, [0]))
    attack = Backdoor()
    changed = read_experiment(tables(*shared, "devices.byzantine=[0]", change))

    welcome.group(arrays, attack, secrets_of(prepared.experiment))
    with raises("mismatch", "problem"):
        welcome.group(arrays, attack, secrets_of(changed))
