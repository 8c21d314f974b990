"""Network namespaces that make local processes behave like separate hosts (Linux).

Without root, the namespaces belong to a user namespace. Each one is kept alive by a *holder*
process. The holder reads from a pipe that the calling program keeps open. When the pipe closes, the
holder stops every process in the namespace and exits. Nothing is left behind, even if the calling
program is killed.
"""

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from comlad.errors import ConfigError

_PROGRAMS = ("ip", "nsenter", "unshare")
_CAPABILITIES = 1 << 12 | 1 << 13 | 1 << 21  # CAP_NET_ADMIN, CAP_NET_RAW and CAP_SYS_ADMIN

_STATUS = Path("/proc/self/status")

# The script disables IPv6, because neighbor discovery would add to the byte counts. `cat` then
# keeps the namespace alive until its input closes. Finally, the loop sends SIGTERM so that a server
# can write its results, checks once per second whether processes remain (signal 0), and sends
# SIGKILL after ten seconds.
_HOLDER_SCRIPT = """
echo 1 > /proc/sys/net/ipv6/conf/default/disable_ipv6
echo ready
cat
exec 2> /dev/null
for signal in TERM 0 0 0 0 0 0 0 0 0 KILL; do
  found=
  for process in /proc/[0-9]*; do
    if [ $process/ns/net -ef /proc/$$/ns/net ] && [ $process != /proc/$$ ]; then
      kill -s $signal ${process#/proc/} && found=yes
    fi
  done
  [ $found ] || break
  sleep 1
done
"""


def check_requirements() -> None:
    """Raise ConfigError if this machine cannot emulate links."""
    if sys.platform != "linux" or not _STATUS.exists():
        raise _unavailable(f"it requires Linux with /proc (this system: {sys.platform})")
    for program in _PROGRAMS:
        if not _find_program(program):
            raise _unavailable(f"the program {program} is missing")

    probe = [*_unshare_command(), _find_program("ip"), "link", "add", "type", "veth"]
    result = subprocess.run(probe, capture_output=True, check=False)
    if result.returncode != 0:
        raise _unavailable(_one_line(result.stderr))


@contextmanager
def create_namespace(sibling: int | None = None) -> Iterator[int]:
    """Create a network namespace, and yield the PID of its holder.

    Args:
        sibling: The holder PID of an existing namespace. The new namespace joins the same user
            namespace, which is required to connect the two.

    Raises:
        ConfigError: This machine does not allow the namespace to be created.
    """
    if sibling is None:
        unshare = _unshare_command()
    else:
        unshare = command_in(sibling, [_find_program("unshare"), "--net"])

    with subprocess.Popen(
        [*unshare, "sh", "-c", _HOLDER_SCRIPT],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        start_new_session=True,  # Ctrl-C must not stop the holder before this process
    ) as holder:
        try:
            assert holder.stdout is not None
            errors = b""
            while (line := holder.stdout.readline()) != b"ready\n":
                if not line:
                    raise _unavailable(_one_line(errors))
                errors += line
            yield holder.pid
        finally:
            holder.communicate()


def command_in(holder: int, command: list[str]) -> list[str]:
    """Wrap a command so that it runs in the namespace of the holder with this PID.

    nsenter replaces itself with the command, so the started PID is the command's own.
    """
    user = [] if _is_privileged() else ["--user", "--preserve-credentials"]
    return [_find_program("nsenter"), f"--target={holder}", *user, "--net", *command]


def enter_namespace(holder: int) -> None:
    """Move this process into the namespace of a holder, as `command_in` does for a new process.

    Raises:
        OSError: The holder has exited, or the kernel refuses. The process must have one thread.
    """
    kinds = ["net"] if _is_privileged() else ["user", "net"]
    for kind in kinds:
        with open(f"/proc/{holder}/ns/{kind}", "rb") as namespace:
            os.setns(namespace.fileno())


def run_ip(holder: int, lines: list[str]) -> None:
    """Run a batch of `ip` commands in a namespace."""
    command = command_in(holder, [_find_program("ip"), "-batch", "-"])
    text = "\n".join(lines).encode()
    result = subprocess.run(command, input=text, capture_output=True, check=False)
    if result.returncode != 0:
        raise _unavailable(f"ip failed ({_one_line(result.stderr)})")


def _unshare_command() -> list[str]:
    user = [] if _is_privileged() else ["--map-root-user"]
    return [_find_program("unshare"), *user, "--net"]


def _is_privileged() -> bool:
    status = _STATUS.read_text("ascii", "replace")
    effective_hex = status.partition("CapEff:")[2].split()[0]
    return int(effective_hex, 16) & _CAPABILITIES == _CAPABILITIES


def _find_program(program: str) -> str:
    """Return a program's path, or "" if it is missing. The sbin directories are searched too."""
    return shutil.which(program, path=f"{os.environ.get('PATH', '')}:/usr/sbin:/sbin") or ""


def _one_line(output: bytes) -> str:
    return " ".join(output.decode(errors="replace").split())


def _unavailable(reason: str) -> ConfigError:
    fix = (
        "see docs/guides/troubleshooting.md#network-emulation-is-unavailable, or do without "
        "emulation (comlad run --engine inprocess, comlad bandwidth --loopback)"
    )
    return ConfigError(
        f"cannot emulate [network]: {reason}; {fix}", key="network", code="unavailable"
    )
