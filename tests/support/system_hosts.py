"""Hosts with their own name service and clock, built from system programs."""

import shutil
import socket
import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest

from comlad_deploy.namespaces import command_in
from support.cluster import Process, running, wait_until

__all__ = ["Host", "installed", "library", "resolve_names", "unshared"]


def installed(program: str) -> str:
    """The path of a program; skips the test if it is missing."""
    path = shutil.which(program) or shutil.which(program, path="/usr/sbin")
    return path or pytest.skip(f"NOT TESTED HERE: {program} is not installed")


def library(name: str) -> Path:
    """The path of a shared library on Debian; skips the test if it is missing."""
    path = next(Path("/usr/lib").glob(f"*/{name}"), None)
    return path or pytest.skip(f"NOT TESTED HERE: {name} is not installed")


def resolve_names(monkeypatch: pytest.MonkeyPatch, *addresses: str) -> None:
    """Make `socket.getaddrinfo` in this process resolve every host to these IP addresses."""

    def getaddrinfo(_host: str, port: int | None, *_arguments: int, **_options: int) -> object:
        entries = []
        for address in addresses:
            family = socket.AF_INET6 if ":" in address else socket.AF_INET
            entries.append((family, socket.SOCK_STREAM, 0, "", (address, port or 0)))
        return entries

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)


def unshared(setup: str, argument: object, *options: str) -> list[str]:
    """A command prefix that runs the shell code `setup`, with $0, in a new mount namespace.

    The `options` of unshare select further namespaces. Skips the test if the system forbids them.
    """
    unshare = [installed("unshare"), "--map-root-user", "--mount", *options]
    prefix = [*unshare, "sh", "-ec", f'{setup}; exec "$@"', str(argument)]
    if subprocess.run([*prefix, "true"], capture_output=True, check=False).returncode != 0:
        pytest.skip("NOT TESTED HERE: this system forbids user namespaces")
    return prefix


# In a mount namespace of its own; $0 is the directory of the host.
_MOUNT = """
for file in hosts host.conf nsswitch.conf resolv.conf; do mount --bind "$0/$file" "/etc/$file"; done
mount --bind "$0/run" /run
exec "$@"
"""


class Host:
    """A network namespace with its own name service, clock and environment.

    Args:
        stack: Ends its processes.
        holder: The process that holds the namespace.
        directory: A new directory for the host's /etc files and logs.
    """

    def __init__(self, stack: ExitStack, holder: int, directory: Path) -> None:
        self._stack = stack
        self._holder = holder
        self._directory = directory
        self.environment = {"grpc_proxy": "", "no_grpc_proxy": ""}
        (directory / "run").mkdir(parents=True)
        self.write("hosts", "")
        self.write("host.conf", "multi on")
        self.write("nsswitch.conf", "hosts: files")
        self.write("resolv.conf", "nameserver 127.0.0.1")

    def write(self, name: str, *lines: str) -> str:
        """Write a file in place, so that running programs see it, and return its path."""
        (self._directory / name).write_text("".join(f"{line}\n" for line in lines))
        return str(self._directory / name)

    def start(self, command: list[str], log: str = "comlad") -> Process:
        file = self._stack.enter_context((self._directory / f"{log}.log").open("a"))
        variables = [f"{name}={value}" for name, value in self.environment.items()]
        own = ["unshare", "--mount", "sh", "-ec", _MOUNT, str(self._directory), "env", *variables]
        process = running(command_in(self._holder, own + command), stdout=file, stderr=file)
        return self._stack.enter_context(process)

    def log(self, name: str = "comlad") -> str:
        return (self._directory / f"{name}.log").read_text()

    def until_logged(self, text: str, times: int = 1) -> None:
        wait_until(lambda: self.log().count(text) >= times, f"{text!r} in {self._directory}")

    def set_clock(self, offset: str) -> None:
        """Shift the clock, for example by "-3d". The first call must precede `start`."""
        file = Path(self.write("draft", offset)).replace(self._directory / "clock")
        self.environment |= {
            "LD_PRELOAD": str(library("faketime/libfaketimeMT.so.1")),
            "FAKETIME_TIMESTAMP_FILE": str(file),
            "FAKETIME_CACHE_DURATION": "1",
            "FAKETIME_DONT_FAKE_MONOTONIC": "1",
            "FAKETIME_FORCE_MONOTONIC_FIX": "0",
            "FAKETIME_DISABLE_SHM": "1",
            "NO_FAKE_STAT": "1",
        }

    def start_mdns(self, name: str) -> None:
        """Announce the host as NAME.local, and resolve other .local names."""
        library("libnss_mdns4_minimal.so.2")
        self.write("nsswitch.conf", "hosts: files mdns4_minimal")
        file = self.write("avahi.conf", "[server]", f"host-name={name}", "enable-dbus=no")
        options = ["--no-drop-root", "--no-chroot", "--no-rlimits", "--file", file]
        self.start([installed("avahi-daemon"), *options], "avahi")
