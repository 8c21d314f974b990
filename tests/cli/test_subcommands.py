import re
import subprocess
import sys
from pkgutil import resolve_name
from unittest.mock import create_autospec

import pytest
from support.command_lines import PROGRAMS, help_of

from comlad import __version__
from comlad_cli.main import main
from comlad_cli.subcommands import COMMANDS, Command

SCRIPT = """
import sys
from comlad_cli.main import main

try:
    main(["--help"])
finally:
    print(*sys.modules, file=sys.stderr)
"""


def test_shows_help_without_importing_large_packages() -> None:
    done = subprocess.run(
        [sys.executable, "-c", SCRIPT], check=True, capture_output=True, text=True
    )

    loaded = {name.partition(".")[0] for name in done.stderr.split()}
    assert "COMMAND" in done.stdout
    assert "argparse" in loaded
    assert not loaded & {
        *("asyncio", "cryptography", "grpc", "matplotlib", "numpy", "psutil", "rich"),
        *("comlad_device", "comlad_server"),
    }


@pytest.mark.parametrize("command", COMMANDS, ids=lambda command: command.name)
def test_options_match_the_parameters_of_the_function(
    command: Command, monkeypatch: pytest.MonkeyPatch
) -> None:
    function = create_autospec(resolve_name(command.function), return_value=None)
    monkeypatch.setattr(command.function.replace(":", "."), function)
    required = {"compose": "--devices 2", "split": "x --devices 2"}
    required |= {"completion": "bash", "demo": "", "kubernetes": ""}

    main([command.name, *required.get(command.name, "x").split()])

    function.assert_called_once()


def test_a_log_message_begins_with_the_package_that_has_logged_it() -> None:
    program = """if True:
        import logging
        from comlad_cli.main import main
        main(["completion", "bash"])
        for name in ("comlad_server.monitoring.console", "matplotlib.font_manager", "uv.cache"):
            logging.getLogger(name).warning("a note")
    """

    done = subprocess.run([sys.executable, "-c", program], capture_output=True, check=True)

    assert done.stderr.decode().splitlines() == ["comlad: a note", "uv: a note"]


def test_help_lists_every_command_once() -> None:
    lines = help_of("comlad").partition("options:")[0].splitlines()

    listed = [line.split()[0] for line in lines if re.match(r" {4}[a-z]", line)]

    assert sorted(listed) == sorted(command.name for command in COMMANDS)


@pytest.mark.parametrize("program", PROGRAMS)
def test_every_program_has_a_version(program: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        PROGRAMS[program](["--version"])

    assert capsys.readouterr().out == f"{program} {__version__}\n"
