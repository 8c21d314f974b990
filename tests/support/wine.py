"""A Windows PC under Wine, as tests/integration/platforms/install.sh creates it."""

import os
import subprocess
from dataclasses import dataclass
from pathlib import Path

from support.paths import ROOT


@dataclass(frozen=True)
class Windows:
    """Runs programs in an activated virtual environment. Only one test can use it at a time."""

    directory: Path

    def command(self, program: str) -> list[str]:
        """The command for a program of the virtual environment, such as python or comlad."""
        path = self.directory / "venv" / "Scripts" / f"{program}.exe"
        return [str(self.directory / "wine"), str(path)]

    def run(self, program: str, *arguments: object, cwd: Path = ROOT) -> str:
        """Run a program that must succeed, and return its output."""
        # CI forbids skips, but some tests cannot apply to Windows.
        environment = os.environ | {"COMLAD_TEST_STRICT": "0"}
        done = subprocess.run(
            [*self.command(program), *map(str, arguments)],
            cwd=cwd,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            errors="replace",
            check=False,
        )
        assert done.returncode == 0, done.stdout
        return done.stdout

    def switch_off(self) -> None:
        """Kill all Windows processes, and wait until Wine's server has exited."""
        environment = os.environ | {"WINEPREFIX": str(self.directory / "prefix")}
        for option in ("--kill", "--wait"):
            # The first command fails if nothing is running.
            subprocess.run(["wineserver", option], env=environment, check=False)
