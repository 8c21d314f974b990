"""The entry point of the containers' program, which imports each command on use."""

from pkgutil import resolve_name

import pytest

from comlad_cli.compose.__main__ import _COMMANDS


@pytest.mark.parametrize("command", _COMMANDS)
def test_finds_the_function_of_a_command(command: str) -> None:
    assert callable(resolve_name(f"comlad_cli.compose.{_COMMANDS[command]}"))
