"""Run the system's OpenSSH so that it gives a host nothing, and never prompts.

The user's SSH configuration selects the account, the port, the keys and the jump hosts, and it
decides how the host's key is checked. It cannot forward anything to the host.
"""

import asyncio
import os
import re
import shlex
import shutil
import sys
from collections.abc import Mapping
from fnmatch import fnmatchcase
from pathlib import Path
from subprocess import DEVNULL, PIPE

from comlad.errors import ConfigError
from comlad.system.programs import OWN_GROUP
from comlad_deploy.hosts.destination import Destination
from comlad_deploy.subprocesses import run_captured

# These options override the user's configuration.
_OPTIONS = {
    # Give the host nothing.
    "ForwardAgent": "no",
    "ForwardX11": "no",
    "ClearAllForwardings": "yes",
    "GSSAPIDelegateCredentials": "no",
    "Tunnel": "no",
    # Fail instead of asking, and explain only failures.
    "BatchMode": "yes",
    "ConnectTimeout": "20",
    "LogLevel": "ERROR",
    # Keep the streams free for the agent.
    "RequestTTY": "no",
    "RemoteCommand": "none",
    "PermitLocalCommand": "no",
    # Do not share the user's connections, which may forward ports. `forward_port` needs the socket.
    "ControlMaster": "yes",
    "ControlPersist": "no",
}
# OpenSSH refuses these options before version 8.7.
_NEWER_OPTIONS = {"StdinNull": "no", "SessionType": "default", "ForkAfterAuthentication": "no"}
# ssh and its helpers need these variables, even if the configuration has SendEnv *.
_NEEDED_VARIABLES = ("HOME", "PATH", "SSH_AUTH_SOCK")

# ssh passes no option on to the ssh of a jump host. With "ControlMaster auto", that process would
# carry the connections of other hosts too, and they would all end with its own host's connection.
# So a wrapper named ssh adds an option. It keeps the name "ssh", by which a further jump finds it.
_JUMP_OPTION = "-oControlMaster=no"
_RUN_AS_SSH = 'import os, sys; os.execv(sys.argv[1], ["ssh", *sys.argv[2:]])'


class OpenSsh:
    """Starts the ssh processes of one run.

    Args:
        directory: A private directory with a short path, for the control sockets.
        marking: The environment variables that mark a process for this process's watchdog.

    Raises:
        ConfigError: OpenSSH is not installed.
    """

    def __init__(self, directory: Path, marking: Mapping[str, str]) -> None:
        program = shutil.which("ssh")
        if program is None:
            message = "--hosts requires OpenSSH; install the package openssh-client"
            raise ConfigError(message, key="--hosts", code="not-installed")
        self._program = os.path.abspath(program)
        self._directory = directory
        self._marking = marking
        self._sockets: dict[Destination, Path] = {}

        self._wrapper = directory / "bin/ssh"
        self._wrapper.parent.mkdir()
        command = [sys.executable, "-I", "-S", "-c", _RUN_AS_SSH, self._program, _JUMP_OPTION]
        self._wrapper.write_text(f'#!/bin/sh\nexec {shlex.join(command)} "$@"\n', "utf-8")
        self._wrapper.chmod(0o700)

    async def start(
        self, destination: Destination, command: str, options: Mapping[str, object], limit: int
    ) -> asyncio.subprocess.Process:
        """Run a command on a host, with pipes as its streams. ssh leads a new process group.

        Args:
            destination: The host. It can have only one connection at a time.
            command: A command for the host's login shell.
            options: Further SSH options.
            limit: The length of the longest line that can be read, in bytes.
        """
        configuration = await self._output_of("-G", *destination.ssh_arguments)
        options = {**_OPTIONS, **options}
        for name, value in _NEWER_OPTIONS.items():
            if f"\n{name.lower()} " in configuration:
                options[name] = value

        unused_socket = self._directory / f"ssh-{len(self._sockets)}"
        socket = self._sockets.setdefault(destination, unused_socket)
        socket.unlink(missing_ok=True)  # a killed ssh leaves it behind

        arguments = [f"-o{name}={value}" for name, value in options.items()]
        arguments += ["-S", str(socket), *destination.ssh_arguments, command]
        return await asyncio.create_subprocess_exec(
            "ssh",
            *arguments,
            executable=self._program,
            stdin=PIPE,
            stdout=PIPE,
            stderr=PIPE,
            env=self._environment(configuration),
            limit=limit,
            **OWN_GROUP,  # without a terminal, even a jump host cannot prompt
        )

    async def forward_port(self, destination: Destination, port: int) -> int | None:
        """Forward a loopback port of a connected host to a local port. Return it, or None."""
        # This ssh only instructs the running one. A configuration would add its own forwardings.
        control = ["-Fnone", "-S", str(self._sockets[destination]), "-Oforward"]
        output = await self._output_of(*control, f"-R127.0.0.1:0:127.0.0.1:{port}", "unused")
        if not re.fullmatch(r"[1-9][0-9]{0,4}\s*", output) or int(output) >= 2**16:
            return None
        return int(output)

    def _environment(self, configuration: str) -> dict[str, str]:
        """This process's environment, without the variables that the configuration would send.

        No option can override SendEnv. The other variables stay, because a proxy may need them.
        """
        patterns = re.findall(r"^sendenv (\S+)", configuration, re.MULTILINE)
        environment = {}
        for name, value in os.environ.items():
            is_sent = any(fnmatchcase(name, pattern) for pattern in patterns)
            if name in _NEEDED_VARIABLES or not is_sent:
                environment[name] = value

        environment["PATH"] = os.pathsep.join([str(self._wrapper.parent), *os.get_exec_path()])
        environment["SSH_ASKPASS_REQUIRE"] = "never"
        return environment | dict(self._marking)

    async def _output_of(self, *arguments: str) -> str:
        """Run a short ssh command, and return its output, which is empty after an error."""
        # A daemon that "Match exec" starts would keep a pipe for stderr open.
        ssh = await run_captured(self._program, *arguments, stderr=DEVNULL)
        return ssh.stdout.decode(errors="replace")
