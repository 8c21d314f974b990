"""A device unpacks an invitation, and takes its address and keys from it."""

from argparse import Namespace
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from itertools import count
from pathlib import Path
from typing import Any

import pytest
from support.expected_errors import raises
from support.notices import codes
from support.systems import has_mode

from comlad.system.invitations import read_invitation
from comlad.system.tls import read_keys
from comlad_deploy.keys.invitations import invite
from comlad_device import cli
from comlad_device.storage import invitations
from comlad_device.storage.invitations import unpack_invitation


@pytest.fixture
def file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    return invite(tmp_path / "keys", "3", "invited:1").file


def options_of(*words: str, **join_options: Any) -> Namespace:
    options = cli._parser().parse_args(words)
    cli._check_invitation_conflicts(options)
    cli._unpack_invitation(options)
    cli._fill_in_options(options, join_options)
    return options


def test_an_invitation_sets_only_the_address_and_the_keys(file: Path) -> None:
    defaults = vars(options_of())

    options = options_of(f"--invitation={file}")

    changed = {name for name, value in vars(options).items() if value != defaults[name]}
    assert changed == {"invitation", "server", "keys"}
    assert read_keys(options.keys).key == read_invitation(file).key
    assert has_mode(options.keys, 0o700)


def test_the_address_has_the_precedence_of_its_invitation(
    file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COMLAD_SERVER", "variable:1")
    monkeypatch.setenv("COMLAD_KEYS", str(file))

    assert options_of(f"--invitation={file}", "--server=option:1").server == "option:1"
    assert options_of(f"--invitation={file}", server="argument:1").server == "invited:1"
    assert options_of(keys=str(file)).server == "invited:1"
    assert options_of().server == "variable:1"
    monkeypatch.delenv("COMLAD_SERVER")
    assert options_of().server == "invited:1"


@pytest.mark.parametrize("word", ["--keys=keys", "--insecure"])
def test_refuses_other_security_options(file: Path, word: str) -> None:
    with raises("conflict", "--invitation"):
        options_of(f"--invitation={file}", word)


def secret_of(file: Path, state: Path | str | None) -> str | None:
    words = [] if state is None else [f"--state={state}"]
    return read_keys(options_of(f"--invitation={file}", *words).keys).machine_secret


@pytest.mark.parametrize("first", [None, "none", "run-1"])
def test_a_machine_keeps_its_secret_with_any_state_directory(
    file: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, first: str | None
) -> None:
    monkeypatch.chdir(tmp_path)
    secret = secret_of(file, first)

    assert {secret_of(file, state) for state in ("run-2", "none", None)} == {secret}


def test_a_new_container_finds_the_secret_in_its_state_directory(
    file: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    secret = secret_of(file, None)
    secret_of(file, tmp_path / "volume")

    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "new-home"))

    assert secret_of(file, tmp_path / "volume") == secret
    assert secret_of(file, tmp_path / "next-run") == secret


def test_two_different_secrets_are_both_kept(
    file: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    in_volume = secret_of(file, tmp_path / "volume")
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "new-home"))
    in_home = secret_of(file, None)

    assert secret_of(file, tmp_path / "volume") == in_volume
    assert secret_of(file, None) == in_home != in_volume


@pytest.mark.parametrize("step", [0, 1], ids=["before the first copy", "before the second copy"])
@pytest.mark.parametrize(
    "rival_roots",
    [("state", "home"), ("other-state", "home"), ("home",), ("state", "other-home")],
    ids=" and ".join,
)
def test_processes_that_race_on_one_machine_share_the_secret(
    file: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    step: int,
    rival_roots: tuple[str, ...],
) -> None:
    create_keys = invitations._create_keys
    calls = count()
    secrets = []

    def unpack(*names: str) -> None:
        directory = unpack_invitation(read_invitation(file), [tmp_path / name for name in names])
        secrets.append(read_keys(directory).machine_secret)

    def let_the_rival_overtake(*arguments: Any) -> None:
        if next(calls) == step:
            unpack(*rival_roots)
        create_keys(*arguments)

    monkeypatch.setattr(invitations, "_create_keys", let_the_rival_overtake)
    unpack("state", "home")

    rival_secret, own_secret = secrets
    assert own_secret == rival_secret


def test_warns_if_only_the_default_directory_keeps_the_secret(
    file: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "volume").touch()  # unlike permissions, this also stops root

    assert secret_of(file, tmp_path / "volume") == secret_of(file, None)
    assert codes(caplog) == ["state-not-saved"]


def test_a_forgers_server_does_not_get_the_secret(file: Path, keys: Path, tmp_path: Path) -> None:
    genuine = read_invitation(file)
    forged = replace(genuine, ca=(keys / "ca.pem").read_bytes())

    directories = [unpack_invitation(each, [tmp_path]) for each in (genuine, forged)]

    assert len({read_keys(directory).machine_secret for directory in directories}) == 2


def test_does_not_connect_with_a_secret_that_it_cannot_keep(file: Path, tmp_path: Path) -> None:
    (tmp_path / "state").touch()  # unlike permissions, this also stops root

    with raises("unwritable", "--state"):
        options_of(f"--invitation={file}")
    assert options_of(f"--invitation={file}", f"--state={tmp_path / 'volume'}").keys.is_dir()


def test_explains_an_expired_certificate(tmp_path: Path) -> None:
    earlier = datetime.now(UTC) - timedelta(days=3)
    file = invite(tmp_path, "0", "invited:1", days=2, now=earlier).file

    with raises("invalid-value", "--invitation"):
        options_of(f"--invitation={file}")
