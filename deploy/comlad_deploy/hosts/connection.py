"""One SSH connection to a host. Nothing that the host sends is trusted."""

import asyncio
import re
import sys
import zlib
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Self

import msgspec

from comlad.errors import ComladError
from comlad.system.printable import printable
from comlad.system.programs import kill_group
from comlad_deploy.agent import bootstrap
from comlad_deploy.agent.messages import Message
from comlad_deploy.hosts.destination import Destination
from comlad_deploy.hosts.log import LogFile
from comlad_deploy.hosts.openssh import OpenSsh

# Both sides give up a connection after this many seconds without a sign of life.
SILENCE_S = 60
_HEARTBEATS_PER_SILENCE = 6

_PYTHON_VERSIONS = ("3.15", "3.14")
_NO_PYTHON = 90  # the exit status of `_remote_command` if it finds no suitable interpreter
_SSH_FAILED = 255
# Maps a part of ssh's error to the fix.
_SSH_FIXES = {
    "Host key verification failed": "run {ssh} once, and check the host's key",
    "Permission denied": "add your key to ssh-agent and to the host, until {ssh} needs no password",
}
# ssh prints these lines after the real reason.
_FOLLOW_UP_ERROR = re.compile(r"kex_exchange_identification|stdio forwarding|.* by UNKNOWN port")

_MAX_REPLY_BYTES = 2**20
_MAX_STRAY_LINES = 1000  # on stdout, as from a login script
# The log is read no faster than this, so that a flood cannot keep this process busy.
_LOG_BYTES_PER_S = 2**20
_LOG_LINES_PER_S = 10_000
_LOG_CHUNK_BYTES = 2**14
_DRAIN_S = 2.0


class HostError(ComladError):
    """A host cannot be used, or its connection has ended. The message omits the host's name."""


class ConnectionEnded(HostError):
    """The host's output has ended. The message quotes its last error, if there is one."""


class Connection:
    """A running ssh process, at whose other end are first the bootstrap and then the agent."""

    def __init__(
        self,
        destination: Destination,
        openssh: OpenSsh,
        ssh: asyncio.subprocess.Process,
        log: LogFile,
    ) -> None:
        assert ssh.stdin is not None
        assert ssh.stdout is not None
        self.sent_bytes = 0  # without SSH's own overhead
        self._destination = destination
        self._ssh = ssh
        self._input = ssh.stdin
        self._output = ssh.stdout
        self._openssh = openssh
        self._log = log
        self._stray_line_count = 0
        self._has_replied = False
        self._last_error = ""  # the last line of stderr since the last reply
        self._log_reader = asyncio.create_task(self._read_log())
        self._heartbeat = asyncio.create_task(self._send_heartbeats())

    @classmethod
    async def open(cls, destination: Destination, openssh: OpenSsh, log: LogFile) -> Self:
        """Start ssh, and send the bootstrap. A failed login shows in the first `receive`.

        `log` receives everything that the host prints.
        """
        source = zlib.compress(Path(bootstrap.__file__).read_bytes())
        command = _remote_command(destination.python, len(source))
        options = {
            "ServerAliveInterval": max(SILENCE_S // _HEARTBEATS_PER_SILENCE, 1),
            "ServerAliveCountMax": _HEARTBEATS_PER_SILENCE,
        }
        async with _within(SILENCE_S):
            ssh = await openssh.start(destination, command, options, limit=_MAX_REPLY_BYTES)
        connection = cls(destination, openssh, ssh, log)
        connection.write(source)
        return connection

    def send(self, request: object) -> None:
        self.write(msgspec.json.encode(request) + b"\n")

    def write(self, data: bytes) -> None:
        """Queue data for the host. If the connection has ended, the next `receive` says so."""
        if not self._input.is_closing():
            self._input.write(data)
            self.sent_bytes += len(data)

    async def drain(self, timeout_s: float) -> None:
        """Wait until ssh has taken most of the queued data; raises HostError if it does not."""
        with suppress(ConnectionError):
            async with _within(timeout_s):
                await self._input.drain()

    async def receive[M: Message](self, kind: type[M], timeout_s: float | None) -> M:
        """Return the next reply; raises HostError if it is late, or is not of this kind."""
        try:
            async with _within(timeout_s):
                reply = msgspec.json.decode(await self._read_reply(), type=kind)
        except ValueError, RecursionError:  # also raised for a line that is too long
            raise invalid_reply() from None
        self._has_replied = True
        self._last_error = ""
        return reply

    async def open_tunnel(self, port: int) -> int | None:
        """Forward a loopback port of the host to a local port. Return it, or None if refused."""
        async with _within(SILENCE_S):
            return await self._openssh.forward_port(self._destination, port)

    async def close(self, grace_s: float) -> None:
        """Tell the agent to stop, and end ssh after at most `grace_s` seconds."""
        self._heartbeat.cancel()
        self._input.close()
        try:
            await asyncio.wait([self._log_reader], timeout=grace_s)
        finally:
            self._log_reader.cancel()
            if self._ssh.returncode is None:
                kill_group(self._ssh.pid)  # with its jump hosts
        await asyncio.wait([self._log_reader])
        with suppress(TimeoutError):  # the pipes close only once they have been read
            await asyncio.wait_for(self._ssh.communicate(), _DRAIN_S)

    async def _read_reply(self) -> bytes:
        prefix = bootstrap.REPLY_PREFIX.encode()
        blank_line_count = 0
        while line := await self._output.readline():
            if line.startswith(prefix):
                return line.removeprefix(prefix)

            if line.strip():
                self._stray_line_count += 1
                self._log.write(line.decode(errors="replace").rstrip())
            else:
                blank_line_count += 1
            if self._stray_line_count + blank_line_count > _MAX_STRAY_LINES:
                raise HostError("it prints too much text; check its login scripts")
        raise ConnectionEnded(await self._describe_end())

    async def _describe_end(self) -> str:
        """Explain why the host's output has ended."""
        await asyncio.wait([self._log_reader], timeout=_DRAIN_S)
        with suppress(TimeoutError):
            await asyncio.wait_for(self._ssh.wait(), _DRAIN_S)

        status = self._ssh.returncode
        reason = printable(self._last_error, 300).rstrip(".")
        if self._has_replied:
            return reason or "the connection was closed"

        name = self._destination.name
        if status == _NO_PYTHON:
            problem = f"found no Python 3.14 or newer ({reason})"
            return f"{problem}; install it, or name an interpreter as in {name}=/path/to/python"
        if status == _SSH_FAILED:
            fixes = (fix for error, fix in _SSH_FIXES.items() if error in reason)
            fix = next(fixes, "check that {ssh} works")
            return f"{reason or 'ssh failed'}; {fix.format(ssh=self._destination.ssh_command)}"
        return f"cannot start Python ({reason or 'no error message'})"

    async def _read_log(self) -> None:
        assert self._ssh.stderr is not None
        unfinished = b""
        while chunk := await self._ssh.stderr.read(_LOG_CHUNK_BYTES):
            *lines, unfinished = re.split(rb"[\r\n]", unfinished + chunk)
            unfinished = unfinished[:_LOG_CHUNK_BYTES]
            self._add_to_log(lines)
            await asyncio.sleep(max(len(chunk) / _LOG_BYTES_PER_S, len(lines) / _LOG_LINES_PER_S))
        self._add_to_log([unfinished])

    def _add_to_log(self, lines: list[bytes]) -> None:
        texts = [line.decode(errors="replace") for line in lines if line.strip()]
        self._log.write(*texts)
        for text in texts:
            if not (self._last_error and _FOLLOW_UP_ERROR.match(text)):
                self._last_error = text

    async def _send_heartbeats(self) -> None:
        while True:
            await asyncio.sleep(SILENCE_S / _HEARTBEATS_PER_SILENCE)
            self.write(b"\n")


def invalid_reply() -> HostError:
    return HostError("it sent an invalid reply; remove it from --hosts")


@asynccontextmanager
async def _within(timeout_s: float | None) -> AsyncIterator[None]:
    """Raise HostError if the block does not end in time."""
    try:
        async with asyncio.timeout(timeout_s):
            yield
    except TimeoutError:
        raise HostError(f"no answer for {timeout_s:.0f} s") from None


def _remote_command(python: str | None, source_size: int) -> str:
    """The command that finds a Python on the host, and runs the compressed code on its input."""
    if python is None:
        # This machine's own version is the most likely to give the same results.
        own_version = f"{sys.version_info.major}.{sys.version_info.minor}"
        versions = dict.fromkeys([own_version, *_PYTHON_VERSIONS, "3"])
        candidates = [f"python{version}" for version in versions]
    else:
        candidates = [f"{python}/bin/python", python]

    is_too_old = "import sys; sys.exit(sys.version_info < (3, 14))"
    run_source = (
        f"import signal, sys, zlib; signal.alarm({SILENCE_S}); "
        f"exec(zlib.decompress(sys.stdin.buffer.read({source_size})))"
    )
    script = (
        f"for python in {' '.join(candidates)}; do "
        f'"$python" -I -c "{is_too_old}" </dev/null >/dev/null 2>&1 && '
        f'exec "$python" -I -c "{run_source}" {SILENCE_S}; done; '
        # The reason is the version of the first Python that exists, or otherwise the shell's error.
        f"for python in {' '.join(candidates)}; do "
        f'"$python" -V </dev/null >&2 2>/dev/null && exit {_NO_PYTHON}; done; '
        f'"$python" -V </dev/null >&2; exit {_NO_PYTHON}'
    )
    # The login shell may be csh or fish. Single quotes mean the same in all shells, as long as they
    # contain no line break, backslash or exclamation mark.
    return f"exec sh -c '{script}'"
