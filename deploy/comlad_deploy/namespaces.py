"""Network namespaces that make local processes behave like separate hosts (Linux, root).

Each namespace is kept alive by a *holder* process, which exits when its pipe from this process
closes. The namespace and its links therefore disappear even if this process is killed.
"""

import logging
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from comlad.errors import ConfigError

logger = logging.getLogger(__name__)

_PROGRAMS = ("ip", "nsenter", "tc", "unshare")
_CAPABILITIES = {"CAP_NET_ADMIN": 12, "CAP_SYS_ADMIN": 21}  # linux/capability.h

# IPv6 is disabled because neighbor discovery would add to the byte counts.
# $0 is the queue limit. `cat` keeps the namespace alive, and its echo signals that setup is done.
_HOLDER_SCRIPT = """
cd /proc/sys/net
echo 1 > ipv6/conf/default/disable_ipv6
echo $0 > ipv4/tcp_limit_output_bytes
exec cat
"""


def check_requirements() -> None:
    """Raise a ConfigError that lists everything this machine lacks for creating namespaces."""
    if sys.platform != "linux":
        missing = [f"Linux (this is {sys.platform})"]
    else:
        missing = [program for program in _PROGRAMS if shutil.which(program) is None]
        status = Path("/proc/self/status").read_text("ascii")
        effective = int(status.partition("CapEff:")[2].split()[0], 16)
        missing += [name for name, bit in _CAPABILITIES.items() if not effective >> bit & 1]
    if missing:
        raise ConfigError(
            f"network namespaces require Linux, root and the programs {', '.join(_PROGRAMS)}; "
            f"missing: {', '.join(missing)}",
            code="unavailable",
        )


@contextmanager
def create_namespace(queue_limit: int) -> Iterator[int]:
    """Create a network namespace, and yield the PID of its holder.

    `queue_limit` sets net.ipv4.tcp_limit_output_bytes: the bytes that a connection may queue.
    """
    with subprocess.Popen(
        ["unshare", "--net", "sh", "-c", _HOLDER_SCRIPT, str(queue_limit)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        start_new_session=True,  # Ctrl-C must not stop the holder before this process
    ) as holder:
        try:
            assert holder.stdin is not None
            assert holder.stdout is not None
            with suppress(BrokenPipeError):
                holder.stdin.write(b"\n")
                holder.stdin.flush()
            if not holder.stdout.readline():
                raise _failed("unshare", holder.communicate()[1])
            yield holder.pid
        finally:
            holder.communicate()


def command_in(holder: int, command: list[str]) -> list[str]:
    """Wrap a command so that it runs in a namespace. The command keeps nsenter's PID."""
    return ["nsenter", f"--net=/proc/{holder}/ns/net", *command]


def run_batch(program: str, holder: int, lines: list[str]) -> None:
    """Run a batch of `ip` or `tc` commands in a namespace."""
    if lines and (done := _run(holder, [program, "-batch", "-"], lines)).returncode:
        raise _failed(program, done.stderr)


def preserve_packet_order(holder: int, names: Sequence[str]) -> None:
    """Pin each interface's receive processing to one CPU, if the system allows it.

    By default, a veth packet is processed by the CPU that sent it. Packets can then overtake each
    other, which causes spurious TCP retransmissions.
    """
    cpus = min(os.cpu_count() or 1, 32)  # the bits of the mask's first word
    # Remount /sys, which shows the interfaces of the namespace that it was mounted in.
    lines = ["mount -t sysfs sysfs /sys"]
    for index, name in enumerate(names):
        mask = 1 << index % cpus
        lines.append(f"echo {mask:x} > /sys/class/net/{name}/queues/rx-0/rps_cpus")
    done = _run(holder, ["unshare", "--mount", "sh", "-e"], lines)
    if done.returncode:  # for example in an unprivileged container
        logger.info("packets may arrive out of order: %s", done.stderr.decode(errors="replace"))


def _run(holder: int, command: list[str], lines: list[str]) -> subprocess.CompletedProcess[bytes]:
    text = "\n".join(lines).encode()
    return subprocess.run(command_in(holder, command), input=text, capture_output=True, check=False)


def _failed(program: str, stderr: bytes) -> ConfigError:
    reason = " ".join(stderr.decode(errors="replace").split())
    message = f"cannot set up the network: {program} failed ({reason})"
    return ConfigError(message, code="unavailable")
