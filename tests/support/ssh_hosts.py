"""A test bed for `--hosts`: a laptop and bare hosts with a real sshd, on a private switch.

    with ssh_bed(directory) as bed:
        done = bed.laptop.comlad("run", "experiment.toml", "--hosts", bed.names)
        assert bed["host-a"].processes() == []

Every machine is a set of unnamed namespaces that ends when a pipe from this process closes. Beds
therefore cannot collide, and leave no process behind even if this process is killed. A bed needs
Linux and root. To try commands by hand, run `PYTHONPATH=tests python -m support.ssh_hosts`.
"""

import os
import re
import shlex
import shutil
import subprocess
import sys
import sysconfig
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import psutil
import pytest

from comlad.system.programs import process_environment
from comlad_deploy.namespaces import command_in, create_namespace, run_ip
from support.cluster import Process, comlad, running, wait_until
from support.ssh_wheels import wheel_directory
from support.system_hosts import installed

THREE_HOSTS = ("host-a", "host-b", "host-c")

_SYSTEM_PATH = "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
_SUBNET = "10.77.0"
_FIRST_UID = 47_000

# The first process of a host. $0 becomes the root directory, which has the system's programs and
# the Python in the prefix $2, but no Python packages. $3 is that Python's name, such as python3.15.
# When `cat` ends, the kernel kills all other processes of the host.
_BOOT = """
hostname "$1"
mount --bind "$0" "$0"
cd "$0"
mount --bind -o ro /usr usr
mount -t tmpfs -o mode=755 none usr/local
mkdir usr/local/bin
for name in python3 "$3"; do ln -s "$2/bin/$3" "usr/local/bin/$name"; done
if [ "$2" != /usr ]; then mkdir -p ".$2"; mount --bind -o ro "$2" ".$2"; fi
for hidden in usr/lib/python3/dist-packages ".$2/lib/$3/site-packages"; do
  if [ -d "$hidden" ]; then mount -t tmpfs -o ro none "$hidden"; fi
done
mount --rbind /dev dev
mount -t tmpfs none dev/shm
mount -t proc none proc
pivot_root . mnt
umount --lazy mnt
echo ready
cat
"""

# OpenSSH finds the home directory in /etc/passwd, and ignores $HOME.
_ENTER_LAPTOP = """
for file in passwd hosts nsswitch.conf; do mount --bind "$0/etc/$file" "/etc/$file"; done
exec "$@"
"""


class Machine:
    """The network side of the laptop or of a host.

    Attributes:
        name: Its host name, which every machine can resolve.
        address: The IPv4 address of its only interface, eth0.
        directory: Contains its files.
    """

    def __init__(self, name: str, number: int, directory: Path, *, pid: int, switch: int) -> None:
        self.name = name
        self.address = f"{_SUBNET}.{number}"
        self.directory = directory
        self._pid = pid
        self._switch = switch
        self._port = f"port{number}"

        run_ip(switch, [f"link add {self._port} up master br0 type veth peer eth0 netns {pid}"])
        address = f"address add {self.address}/24 dev eth0"
        run_ip(pid, [address, "link set eth0 up", "link set lo up"])

    def network(self, line: str) -> str:
        """Run a command such as `ip` or `iptables` in the machine's network; return its output."""
        return _output(command_in(self._pid, shlex.split(line)))

    def cut_link(self) -> None:
        """Silently drop all packets to and from the machine, which does not notice the cut."""
        run_ip(self._switch, [f"link set {self._port} nomaster"])

    def restore_link(self) -> None:
        run_ip(self._switch, [f"link set {self._port} master br0"])
        self.network("ip neighbor flush all")

    def shape(self, rate: str) -> None:
        """Let the kernel limit each direction of the link to a rate such as "20mbit"."""
        queue = f"root tbf rate {rate} burst 16kb latency 200ms"
        self.network(f"tc qdisc replace dev eth0 {queue}")
        _output(command_in(self._switch, f"tc qdisc replace dev {self._port} {queue}".split()))

    @contextmanager
    def shaped(self, rate: str) -> Iterator[None]:
        """Like `shape`, but only during the block."""
        self.shape(rate)
        try:
            yield
        finally:
            self.network("tc qdisc delete dev eth0 root")
            _output(command_in(self._switch, f"tc qdisc delete dev {self._port} root".split()))

    def block(self, other: Machine, action: str = "DROP") -> None:
        """Let a firewall DROP or REJECT the TCP connections that `other` opens to this machine."""
        self.network(f"iptables -A INPUT -s {other.address} -p tcp --syn -j {action}")

    @contextmanager
    def blocking(self, other: Machine, action: str = "DROP") -> Iterator[None]:
        """Like `block`, but the firewall's rules are removed after the block."""
        self.block(other, action)
        try:
            yield
        finally:
            self.network("iptables --flush INPUT")

    def received_bytes(self) -> int:
        """The size of all packets that the machine has received."""
        counters = Path(f"/proc/{self._pid}/net/dev").read_text()
        return int(counters.partition("eth0:")[2].split()[0])

    @contextmanager
    def capture(self, condition: str = "tcp") -> Iterator[Capture]:
        """Capture the packets that match a tcpdump filter. Read the result after the block."""
        capture = Capture(self.directory / "capture.txt")
        options = ["-i", "eth0", "-nq", "-l", "--immediate-mode", "-s96", "-B32768", condition]
        command = command_in(self._pid, [installed("tcpdump"), *options])
        with (
            capture.path.open("w") as file,
            subprocess.Popen(command, stdout=file, stderr=subprocess.PIPE, text=True) as tcpdump,
        ):
            assert tcpdump.stderr is not None
            try:
                assert any("listening" in line for line in tcpdump.stderr)
                yield capture
            finally:
                tcpdump.terminate()
            statistics = tcpdump.stderr.read()
        assert "\n0 packets dropped by kernel" in statistics, statistics

    def _all_processes(self) -> list[psutil.Process]:
        namespace = os.readlink(f"/proc/{self._pid}/ns/net")
        found = []
        for process in psutil.process_iter():
            with suppress(OSError):  # the process has exited
                if os.readlink(f"/proc/{process.pid}/ns/net") == namespace:
                    found.append(process)
        return found


class Capture:
    """The TCP packets that `Machine.capture` has seen, one on each line of `path`."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def tcp_bytes(self, *, sender: Machine) -> int:
        """The TCP payload that a machine has sent, including retransmissions."""
        pattern = rf"IP {re.escape(sender.address)}\.\d+ > .*: tcp (\d+)"
        return sum(map(int, re.findall(pattern, self.path.read_text())))


class Laptop(Machine):
    """The machine on which comlad is typed. It sees this file system, but has its own home.

    Attributes:
        home: The home directory, and the default working directory of commands.
        environment: The variables that commands get in addition to those of this process.
    """

    def __init__(self, directory: Path, cache: Path, *, pid: int, switch: int) -> None:
        super().__init__("laptop", 1, directory, pid=pid, switch=switch)
        self.home = directory / "home"
        (self.home / ".ssh").mkdir(parents=True)
        (directory / "tmp").mkdir()
        _write(directory / "etc/passwd", f"root:*:0:0::{self.home}:/bin/sh")
        _write(directory / "etc/nsswitch.conf", "passwd: files", "hosts: files")
        _write(self.home / ".ssh/config")
        _write(directory / "uv.toml", "no-index = true", f'find-links = ["{wheel_directory()}"]')
        self.public_key = _make_key(self.home / ".ssh/id_ed25519")
        self.environment = {
            "HOME": str(self.home),
            "TMPDIR": str(directory / "tmp"),
            "XDG_CACHE_HOME": str(cache),
            "UV_CONFIG_FILE": str(directory / "uv.toml"),
            "SSH_AUTH_SOCK": "",
        }

    def comlad(self, *arguments: object, **options: Any) -> subprocess.CompletedProcess[str]:
        """Run comlad until it exits."""
        return self.run(comlad(*arguments), **options)

    def run(self, command: Sequence[str], **options: Any) -> subprocess.CompletedProcess[str]:
        """Run a command until it exits, and capture its output."""
        with self.start(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, **options) as job:
            output, errors = job.communicate()
        return subprocess.CompletedProcess(command, job.returncode, output, errors)

    @contextmanager
    def start(self, command: Sequence[str], **options: Any) -> Iterator[Process]:
        """Start a command with the options of `running`. The process's PID is the command's own."""
        variables = {**process_environment(), **self.environment}
        options.setdefault("cwd", self.home)
        with running(self.command(command), env=variables, **options) as process:
            yield process

    def command(self, command: Sequence[str]) -> list[str]:
        """Wrap a command so that it runs on the laptop. The caller must pass `environment`."""
        enter = ["unshare", "--mount", "sh", "-ec", _ENTER_LAPTOP, str(self.directory)]
        return command_in(self._pid, [*enter, *command])

    def configure_ssh(self, pattern: str, *options: str) -> None:
        """Add options such as "ProxyJump host-c" to ~/.ssh/config. They override earlier ones."""
        path = self.home / ".ssh/config"
        _write(path, f"Host {pattern}", *options, path.read_text())

    def processes(self) -> list[psutil.Process]:
        """The processes that commands have started, such as ssh."""
        return [each for each in self._all_processes() if _session_of(each) != self._pid]


class BareHost(Machine):
    """A machine with sshd, this process's Python, and a user without privileges.

    Attributes:
        user: The name of the user.
        home: The user's home directory, as this process sees it. The host's / is `directory`.
        public_key: The host key.
    """

    def __init__(self, name: str, number: int, directory: Path, *, pid: int, switch: int) -> None:
        super().__init__(name, number, directory, pid=pid, switch=switch)
        self.user = f"user{number}"
        self.home = directory / "home" / self.user
        self._uid = _FIRST_UID + number
        self.public_key = _make_key(directory / "etc/host_key")
        self.set_shell("/bin/bash")
        self.home.mkdir()
        os.chown(self.home, self._uid, self._uid)

    def run(self, script: str) -> str:
        """Run shell code as the user in the home directory, and return its output."""
        identity = [f"--setuid={self._uid}", f"--setgid={self._uid}"]
        return self._enter(identity, f"export HOME=/home/{self.user}; cd; {script}")

    def run_as_root(self, script: str) -> str:
        return self._enter([], script)

    def write(self, name: str, text: str, mode: int = 0o644) -> str:
        """Write a file in the user's home directory, and return its path on the host."""
        path = self.home / name
        self.run(f"mkdir -p {shlex.quote(str(Path(name).parent))}; : > {shlex.quote(name)}")
        path.write_text(text)
        path.chmod(mode)
        return f"/home/{self.user}/{name}"

    def files(self) -> list[Path]:
        """The files in the home directory and in /tmp, as this process sees them."""
        paths = [*self.home.rglob("*"), *(self.directory / "tmp").rglob("*")]
        return sorted(path for path in paths if not path.is_dir())

    def processes(self) -> list[psutil.Process]:
        """The user's processes, except for those of sshd."""
        found = []
        for process in self._all_processes():
            with suppress(psutil.NoSuchProcess):
                if process.uids().real == self._uid and not process.name().startswith("sshd"):
                    found.append(process)
        return found

    def set_shell(self, shell: str) -> None:
        """Change the user's login shell."""
        _write(
            self.directory / "etc/passwd",
            "root:*:0:0::/:/bin/sh",
            "sshd:*:99:99::/run/sshd:/bin/false",
            f"{self.user}:*:{self._uid}:{self._uid}::/home/{self.user}:{shell}",
        )

    def start_sshd(self, *options: str) -> None:
        """Start or restart sshd, with options such as "Port 2222". Its log is /run/sshd.log."""
        self.stop_sshd()
        defaults = ["HostKey /etc/host_key", "PasswordAuthentication no", "PidFile /run/sshd.pid"]
        _write(self.directory / "etc/sshd_config", *options, *defaults)  # the first value counts
        self.run_as_root(f"{installed('sshd')} -f /etc/sshd_config -E /run/sshd.log")
        wait_until((self.directory / "run/sshd.pid").exists, f"sshd on {self.name}")

    def stop_sshd(self) -> None:
        """Refuse new SSH connections. The open ones continue."""
        pid_file = self.directory / "run/sshd.pid"
        if pid_file.exists():
            self.run_as_root("kill $(cat /run/sshd.pid)")
            wait_until(lambda: not pid_file.exists(), f"the end of sshd on {self.name}")

    def drop_connections(self) -> None:
        """End the open SSH connections, as a restart of the host's network would."""
        for process in self._all_processes():
            with suppress(psutil.NoSuchProcess):
                if process.name().startswith("sshd") and process.uids().real == self._uid:
                    process.kill()

    def _enter(self, options: Sequence[str], script: str) -> str:
        nsenter = ["nsenter", f"--target={self._pid}", "--net", "--mount", "--pid", "--uts"]
        return _output([*nsenter, *options, "sh", "-ec", script])


class Bed:
    """The machines of `ssh_bed`; `bed[name]` is a host.

    Attributes:
        names: The value of --hosts that selects all hosts.
    """

    def __init__(self, laptop: Laptop, hosts: Sequence[BareHost]) -> None:
        self.laptop = laptop
        self.hosts = hosts
        self.names = ",".join(host.name for host in hosts)

    def __getitem__(self, name: str) -> BareHost:
        return next(host for host in self.hosts if host.name == name)


@contextmanager
def ssh_bed(
    directory: Path, names: Sequence[str] = THREE_HOSTS, *, cache: Path | None = None
) -> Iterator[Bed]:
    """Start a laptop that can log in to each host without a prompt.

    Args:
        directory: Receives a subdirectory for each machine.
        names: The names of the hosts.
        cache: The laptop's $XDG_CACHE_HOME. Beds that share it build their software only once.
    """
    if sys.platform != "linux" or os.geteuid() != 0:
        pytest.skip("NOT TESTED HERE: hosts with their own users need root on Linux")
    for program in ("ssh", "sshd", "ip", "tc", "iptables"):
        installed(program)

    with ExitStack() as stack:
        switch = stack.enter_context(create_namespace())
        run_ip(switch, ["link add br0 up type bridge"])
        pid = stack.enter_context(create_namespace())
        laptop = Laptop(directory / "laptop", cache or directory / "cache", pid=pid, switch=switch)

        hosts = []
        for number, name in enumerate(names, start=2):
            stack.callback(_delete_caches, directory / name)
            pid = stack.enter_context(_booted(name, directory / name))
            host = BareHost(name, number, directory / name, pid=pid, switch=switch)
            host.write(".ssh/authorized_keys", laptop.public_key)
            host.start_sshd()
            laptop.configure_ssh(f"{name} {host.address}", f"User {host.user}")
            hosts.append(host)

        # The wildcards match the entries for other ports, such as [host-a]:2222.
        known = [f"*{host.name}*,*{host.address}* {host.public_key}" for host in hosts]
        _write(laptop.home / ".ssh/known_hosts", *known)
        machines = [laptop, *hosts]
        addresses = [f"{machine.address} {machine.name}" for machine in machines]
        for machine in machines:
            _write(machine.directory / "etc/hosts", "127.0.0.1 localhost", *addresses)
        yield Bed(laptop, hosts)


@contextmanager
def _booted(name: str, root: Path) -> Iterator[int]:
    """Create a host's file system and namespaces, and yield the PID of its first process."""
    for path in ("dev", "etc", "home", "mnt", "proc", "run/sshd", "tmp", "usr"):
        (root / path).mkdir(parents=True)
    (root / "tmp").chmod(0o1777)
    for link in ("bin", "sbin", "lib", "lib64"):
        (root / link).symlink_to(f"usr/{link}")
    shutil.copytree("/etc/alternatives", root / "etc/alternatives", symlinks=True)
    shutil.copy("/etc/os-release", root / "etc")
    _write(root / "etc/nsswitch.conf", "passwd: files", "hosts: files")

    unshare = ["unshare", "--net", "--mount", "--pid", "--uts", "--ipc", "--fork", "--kill-child"]
    prefix = os.path.realpath(sys.base_prefix)
    python = f"python{sysconfig.get_python_version()}"
    with subprocess.Popen(
        [*unshare, "sh", "-ec", _BOOT, str(root), name, prefix, python],
        env={"PATH": _SYSTEM_PATH},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        start_new_session=True,  # Ctrl-C must not end the host before this process
    ) as holder:
        assert holder.stdout is not None
        assert holder.stdout.readline() == b"ready\n"
        (first_process,) = psutil.Process(holder.pid).children()
        yield first_process.pid


def _delete_caches(root: Path) -> None:
    """Free the 100 MB of a host's software, which pytest would keep with its temporary files."""
    for cache in root.glob("home/*/.cache"):
        shutil.rmtree(cache, ignore_errors=True)


def _make_key(path: Path) -> str:
    """Create an SSH key pair, and return the public key."""
    _output(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C", "test", "-f", str(path)])
    return path.with_suffix(".pub").read_text().strip()


def _session_of(process: psutil.Process) -> int | None:
    with suppress(ProcessLookupError):
        return os.getsid(process.pid)
    return None


def _write(path: Path, *lines: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("".join(f"{line}\n" for line in lines))


def _output(command: Sequence[str]) -> str:
    done = subprocess.run(
        command,
        env={"PATH": _SYSTEM_PATH},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, f"{shlex.join(command)}: {done.stderr}"
    return done.stdout


def main() -> None:
    """Run the command in the arguments, or a shell, on the laptop of a new bed."""
    with TemporaryDirectory(prefix="comlad-bed-") as directory, ssh_bed(Path(directory)) as bed:
        print(f"The hosts are {bed.names}. Their files are in {directory}.", file=sys.stderr)
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        variables = {**os.environ, **bed.laptop.environment, "PATH": path}
        command = bed.laptop.command(sys.argv[1:] or ["bash"])
        status = subprocess.run(command, env=variables, check=False).returncode
    sys.exit(status)


if __name__ == "__main__":
    main()
