import subprocess
import sys
from pkgutil import resolve_name
from unittest.mock import create_autospec

import pytest

from comlad_lab.cli import main
from comlad_lab.subcommands import COMMANDS, Command

SCRIPT = """
import sys
from comlad_lab.cli import main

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
    required = {"compose": "--devices 2", "split": "x --devices 2", "predict": "x y"}
    required |= {"completion": "bash", "demo": "", "kubernetes": ""}

    main([command.name, *required.get(command.name, "x").split()])

    function.assert_called_once()
