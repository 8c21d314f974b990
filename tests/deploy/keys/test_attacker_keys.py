"""The key directory that an external attacker gets as COMLAD_KEYS."""

import asyncio
import json
import shutil
import sys
from pathlib import Path
from typing import Any

import pytest
from support.systems import has_mode, needs_posix

from comlad.errors import ConfigError
from comlad.experiment.toml_tables import read_experiment
from comlad_deploy.keys.attackers import attacker_keys
from comlad_deploy.keys.authority import make_keys
from comlad_deploy.namespaces import check_requirements
from comlad_deploy.processes import run_processes
from comlad_server.setup.prepare import prepare

pytestmark = pytest.mark.central

KEY_FILES = ["ca.pem", "cert.pem", "key.pem"]
# Saves its environment and the files that it was given, and then attacks.
SPY = """
import json, os, runpy, sys
keys = os.environ.get("COMLAD_KEYS")
seen = {"environment": dict(os.environ), "files": keys and sorted(os.listdir(keys))}
with open(sys.argv[1], "w") as file:
    json.dump(seen, file)
sys.argv[1:] = ["--attack=sign-flip", *([] if keys else ["--insecure"])]
runpy.run_module("comlad_device.byzantine", run_name="__main__")
"""


def contents(directory: Path) -> dict[str, bytes]:
    return {file.name: file.read_bytes() for file in directory.iterdir()}


def refusal(directory: Path, device: int) -> str:
    copy = attacker_keys(directory, device, byzantine=[device])
    with pytest.raises(ConfigError) as caught, copy:
        pass
    return str(caught.value)


def test_is_a_private_and_temporary_copy_of_its_own_files(keys: Path) -> None:
    with attacker_keys(keys, 2, byzantine=[2]) as copy:
        assert contents(copy) == contents(keys / "device-2")
        assert keys not in copy.resolve().parents
        assert has_mode(copy, 0o700)
        assert has_mode(copy / "key.pem", 0o600)

    assert not copy.exists()


@needs_posix("symbolic links")
def test_has_neither_links_nor_additional_files(keys: Path, tmp_path: Path) -> None:
    (tmp_path / "device-2").mkdir()
    for name in KEY_FILES:
        (tmp_path / "device-2" / name).symlink_to(keys / "device-2" / name)
    shutil.copy(keys / "ca.key", tmp_path / "device-2")

    with attacker_keys(tmp_path, 2, byzantine=[2]) as copy:
        assert sorted(contents(copy)) == KEY_FILES
        assert not any(file.is_symlink() for file in copy.iterdir())


def test_may_be_shared_between_attackers(tmp_path: Path) -> None:
    make_keys(tmp_path, 4, ["2-3"])

    with attacker_keys(tmp_path, 3, byzantine=[0, 2, 3]) as copy:
        assert contents(copy) == contents(tmp_path / "devices-2-3")


def test_must_not_be_shared_with_an_honest_device(tmp_path: Path) -> None:
    make_keys(tmp_path, 4, ["2-3"])

    assert refusal(tmp_path, 3) == (
        f"{tmp_path / 'devices-2-3/cert.pem'} is for devices 2-3, but must be for attacker 3 "
        "and no honest device; create one key per device with comlad keys NEW_DIR --devices N"
    )


def test_is_judged_by_its_certificate_rather_than_its_name(tmp_path: Path) -> None:
    make_keys(tmp_path, 4, ["2-3"])
    (tmp_path / "devices-2-3").rename(tmp_path / "device-3")

    assert "is for devices 2-3" in refusal(tmp_path, 3)


def test_is_never_the_directory_of_the_server(keys: Path) -> None:
    assert "is for the server, but must be for attacker 3" in refusal(keys / "server", 3)


def run_spy(directory: Path, keys: Path | None, **tables: Any) -> dict[str, Any]:
    """Run an experiment in which device 1 is an external attacker, and return what it has seen."""
    seen = directory / "seen.json"
    tables |= {
        "rounds": 1,
        "devices": {"count": 3, "byzantine": [1]},
        "problem": {"kind": "quadratic"},
        "attack": {"command": [sys.executable, "-c", SPY, str(seen)]},
        "aggregator": {"kind": "mean"},
        "step": {"learning_rate": 0.1},
    }
    asyncio.run(run_processes(prepare(read_experiment(tables)), directory / "out", keys=keys))
    return dict(json.loads(seen.read_text()))


@pytest.mark.long
@pytest.mark.integration
@pytest.mark.parametrize("tables", [{}, {"network": {"rtt_ms": 1}}], ids=["loopback", "emulated"])
def test_a_run_does_not_reveal_the_directory_of_the_authority(
    keys: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, tables: dict[str, Any]
) -> None:
    if "network" in tables:
        try:
            check_requirements()
        except ConfigError as error:
            pytest.skip(f"NOT TESTED HERE: {error}")
    monkeypatch.setenv("COMLAD_KEYS", str(keys))

    seen = run_spy(tmp_path, keys, **tables)

    assert seen["files"] == KEY_FILES
    assert str(keys) not in json.dumps(seen)
    assert not Path(seen["environment"]["COMLAD_KEYS"]).exists()


@pytest.mark.long
@pytest.mark.integration
def test_a_run_without_tls_does_not_pass_on_the_keys_of_its_user(
    keys: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COMLAD_KEYS", str(keys))

    assert "COMLAD_KEYS" not in run_spy(tmp_path, None)["environment"]
