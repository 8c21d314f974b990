"""The options of comlad-device: their defaults, and the arguments of `comlad.join`."""

from argparse import Namespace
from inspect import signature
from pathlib import Path
from typing import Any

import pytest

import comlad
from comlad_device import cli
from comlad_device.cli import _fill_in_options, _parser
from comlad_device.client.options import ClientOptions


@pytest.mark.parametrize("seconds", [None, 0, 5])
def test_passes_on_any_connect_timeout_to_be_validated(seconds: int | None) -> None:
    unset: dict[str, Any] = dict.fromkeys(
        ["server", "device", "keys", "invitation", "connect_timeout"]
    )
    options = Namespace(**unset, insecure=False)
    join_options = {"connect_timeout": seconds, "insecure": False}

    _fill_in_options(options, join_options)

    assert options.connect_timeout == seconds


def test_error_texts_and_plaintext_require_an_opt_in() -> None:
    options = _parser().parse_args([])
    parameters = signature(comlad.join).parameters

    for name in ("share_errors", "insecure"):
        assert not vars(options)[name]
        assert not parameters[name].default


def test_a_device_loads_code_only_on_request(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    clients: list[ClientOptions] = []
    monkeypatch.setattr(cli, "run_program", lambda _, options, read: clients.append(read(options)))

    for words in ([], ["--save=models"]):
        cli.main(["--server=localhost:1", "--device=0", *words])

    assert not any(client.code for client in clients)


@pytest.mark.parametrize("value", ["1", "0", "false", ""])
def test_only_the_value_1_disables_tls(monkeypatch: pytest.MonkeyPatch, value: str) -> None:
    monkeypatch.setenv("COMLAD_INSECURE", value)
    options = _parser().parse_args([])

    _fill_in_options(options, join_options={})

    assert options.insecure == (value == "1")


@pytest.mark.parametrize(
    ("words", "join_options", "keys"),
    [
        (["--keys=option"], {"keys": "argument", "insecure": True}, Path("option")),
        ([], {"keys": "argument"}, Path("argument")),
        (["--insecure"], {"keys": "argument"}, None),
    ],
)
def test_options_override_the_script_which_overrides_the_environment(
    monkeypatch: pytest.MonkeyPatch,
    words: list[str],
    join_options: dict[str, Any],
    keys: Path | None,
) -> None:
    monkeypatch.setenv("COMLAD_KEYS", "variable")
    monkeypatch.setenv("COMLAD_INSECURE", "1")
    options = _parser().parse_args(words)

    _fill_in_options(options, join_options)

    assert options.keys == keys
    assert options.insecure == (keys is None)
