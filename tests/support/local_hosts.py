"""Run experiments with --hosts on this machine, with a script in place of ssh."""

import os
import sys
from dataclasses import dataclass
from pathlib import Path
from subprocess import PIPE, CompletedProcess
from typing import Any

from support.cluster import comlad_with_constants, run_comlad, running, write_experiment_file
from support.paths import SCRIPTS

SCRIPT = SCRIPTS / "local_host.py"


@dataclass
class Laptop:
    """Runs comlad in a directory, which also has the fault of each host."""

    directory: Path
    environment: dict[str, str]
    hosts: str = "a,b,c"

    @property
    def out(self) -> Path:
        return self.directory / "out"

    def set_fault(self, host: str, fault: str) -> None:
        (self.directory / host).write_text(fault)

    def arguments(self, command: str, tables: dict[str, Any]) -> list[object]:
        file = write_experiment_file(self.directory, tables)
        return [command, file, f"--hosts={self.hosts}", "--out", self.out]

    def run(self, command: str, tables: dict[str, Any], *options: str) -> CompletedProcess[str]:
        return run_comlad(*self.arguments(command, tables), *options, env=self.environment)

    def run_patiently(self, tables: dict[str, Any], *options: str) -> CompletedProcess[str]:
        """Like `run`, but a stalled login outlasts the run, even on an overloaded machine."""
        arguments = [*self.arguments("run", tables), *options]
        command = comlad_with_constants("connection.SILENCE_S = 600", *arguments)
        with running(command, stdout=PIPE, stderr=PIPE, env=self.environment) as process:
            output, errors = process.communicate()
        return CompletedProcess(command, process.returncode, output, errors)


def new_laptop(directory: Path) -> Laptop:
    # The hosts use this Python environment, so uv need not find any dependency for them.
    programs = {"ssh": f'exec "{sys.executable}" -I -S "{SCRIPT}" "$@"', "uv": ": > pins.txt"}
    for name, source in programs.items():
        (directory / name).write_text(f"#!/bin/sh\n{source}\n")
        (directory / name).chmod(0o755)
    (directory / "uv.py").write_text(f"def find_uv_bin(): return {str(directory / 'uv')!r}")

    search_path = [str(directory), os.path.dirname(sys.executable), os.environ["PATH"]]
    directories = ("FAULTS", "PYTHONPATH", "XDG_CACHE_HOME", "XDG_STATE_HOME")
    environment = os.environ | dict.fromkeys(directories, str(directory))
    environment |= {"PATH": os.pathsep.join(search_path), "SSH_CONNECTION": "127.0.0.1"}
    return Laptop(directory, environment)
