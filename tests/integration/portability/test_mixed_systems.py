"""Paths and text files that pass between Windows and other systems."""

import tomllib
from codecs import BOM_UTF8
from collections.abc import Callable
from hashlib import sha256
from pathlib import Path

import pytest

from comlad.algorithms.attacks import Filter
from comlad.config.toml import read_toml
from comlad.experiment.attack_settings import attack_settings
from comlad.plugins.files import (
    load_references,
    load_server_references,
    loaded_function,
    source_digests,
    without_directories,
)
from comlad.rounds.attacker import AttackOptions
from comlad.system.tls import read_keys
from comlad_cli.study.run_result import sha256_of
from comlad_deploy.keys.invitations import invite
from comlad_deploy.kubernetes import write_kubernetes

CONVERSIONS: dict[str, Callable[[bytes], bytes]] = {
    "git": lambda text: text.replace(b"\n", b"\r\n"),
    "notepad": lambda text: BOM_UTF8 + text.replace(b"\n", b"\r\n"),
}
each_conversion = pytest.mark.parametrize("convert", CONVERSIONS.values(), ids=CONVERSIONS)


def write(directory: Path, files: dict[str, bytes]) -> Path:
    for name, contents in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_bytes(contents)
    return directory


@each_conversion
def test_a_device_loads_its_converted_copy_of_a_plugin(
    convert: Callable[[bytes], bytes], tmp_path: Path
) -> None:
    sources = {
        "poem.py": b'def text():\n    return """a\nb"""\n\ndef unused():\n    import verse\n',
        "verse.py": b"LINES = 2\n",
    }
    code = write(tmp_path, {name: convert(source) for name, source in sources.items()})
    announced = {name: sha256(source).digest() for name, source in sources.items()}

    table = load_server_references({"model": "poem.py:text"}, announced, [code])

    assert loaded_function(table["model"])() == "a\nb"  # even strings have the same line endings


def test_a_server_announces_its_plugins_as_on_linux(tmp_path: Path) -> None:
    write(tmp_path, {"mixed_nets/__init__.py": b"", "mixed_nets/small.py": b"build = int\r\n"})
    loaded = load_references({"model": f"{tmp_path / 'mixed_nets' / 'small.py'}:build"})

    table, digests = without_directories(loaded)

    assert table == {"model": "mixed_nets/small.py:build"}
    assert digests["mixed_nets/small.py"] == sha256(b"build = int\n").digest()


def test_a_class_is_not_taken_for_the_module_with_its_name_in_lowercase(tmp_path: Path) -> None:
    package = {"nets/__init__.py": b"from .net import Net\n", "nets/net.py": b"class Net: ...\n"}
    write(tmp_path, {"own.py": b"from nets import Net\n", **package})

    assert set(source_digests(tmp_path / "own.py")) == {"own.py", *package}


@each_conversion
def test_a_study_keeps_the_results_of_a_converted_script(
    convert: Callable[[bytes], bytes], tmp_path: Path
) -> None:
    write(tmp_path, {"train.py": convert(b"pass\n")})

    assert sha256_of(tmp_path / "train.py") == sha256(b"pass\n").hexdigest()


@each_conversion
@pytest.mark.parametrize(("name", "is_same"), [("flip.py", True), ("flip.sh", False)])
def test_only_a_python_filter_stays_the_same_attack_after_a_conversion(
    convert: Callable[[bytes], bytes], name: str, is_same: bool, tmp_path: Path
) -> None:
    attack = Filter(command=("interpreter", name), directory=str(tmp_path))
    source = b"#!/bin/interpreter\nflip\n"
    write(tmp_path, {name: source})
    before = attack_settings(attack, AttackOptions())

    write(tmp_path, {name: convert(source)})

    assert (attack_settings(attack, AttackOptions()) == before) == is_same


@each_conversion
def test_reads_a_converted_experiment(convert: Callable[[bytes], bytes], tmp_path: Path) -> None:
    write(tmp_path, {"run.toml": convert(b"rounds = 2\n")})

    assert read_toml(tmp_path / "run.toml") == {"rounds": 2}


def test_a_certificate_loses_the_byte_order_mark_that_grpc_cannot_read(tmp_path: Path) -> None:
    invite(tmp_path, "0", "server.example.org:5757")
    original = read_keys(tmp_path / "server")
    write(tmp_path, {"server/cert.pem": BOM_UTF8 + original.certificate})

    assert read_keys(tmp_path / "server") == original


def test_kubernetes_gives_the_pods_linux_paths(tmp_path: Path) -> None:
    experiment = b"""
        rounds = 1
        devices = { count = 1 }
        problem = { kind = "softmax-regression", data = "/data/a/train.csv", test = "test.csv" }
        compressor = { kind = "./mixed_pods.py:Identity" }
        step = { learning_rate = 0.1 }
    """
    plugin = b"from comlad.algorithms.compression import Identity as Base\n"
    plugin += b"class Identity(Base): ...\n"
    write(tmp_path, {"run.toml": experiment, "mixed_pods.py": plugin, "test.csv": b"x,label\n"})

    advice = write_kubernetes(tmp_path / "run.toml", None, None, overrides=[], out=tmp_path / "out")

    tables = tomllib.loads((tmp_path / "out/files/experiment.toml").read_text("utf-8"))
    assert tables["problem"]["data"] == "/data/a/train.csv"
    assert tables["problem"]["test"] == "./test.csv"
    assert tables["compressor"]["kind"] == "./mixed_pods.py:Identity"
    assert "then upload a/train.csv" in advice
