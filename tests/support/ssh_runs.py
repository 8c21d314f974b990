"""Run experiments on the hosts of an SSH test bed, and watch them."""

import json
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from subprocess import STDOUT, CompletedProcess, check_call
from tempfile import TemporaryDirectory
from typing import Any

from filelock import FileLock

from support.cluster import (
    LONG_PATIENCE_S,
    PATIENCE_S,
    SAFE_DEADLINE_S,
    Process,
    comlad_with_constants,
    run_summary,
    wait_until,
    write_experiment_file,
)
from support.ssh_hosts import Bed, ssh_bed

# On two or three hosts, the run survives the loss of any one host.
SIX_DEVICES: dict[str, Any] = {
    "name": "six",
    "rounds": 10,
    "devices": {"count": 6, "byzantine": [5], "tolerate": 1},
    "problem": {"kind": "linear-regression", "dimension": 20},
    "aggregator": {"kind": "trimmed-mean"},
    "attack": {"kind": "sign-flip"},
    "step": {"learning_rate": 1e-6},
}
ENDLESS = SIX_DEVICES | {"rounds": 10**7}
# Without a deadline, the first round after the loss of a host would wait for a minute.
IMPATIENT = ENDLESS | {"devices": SIX_DEVICES["devices"] | {"deadline_s": SAFE_DEADLINE_S}}


def fill_caches(caches: Path, scratch: Path) -> None:
    """Create the caches of a laptop and of a host after one run, unless a different worker has."""
    caches.mkdir(exist_ok=True)
    with FileLock(caches / "lock"):
        if (caches / "host").exists():
            return
        with ssh_bed(scratch, ["host-a"], cache=caches / "laptop") as bed:
            done = run_on_hosts(bed, SIX_DEVICES)
            assert done.returncode == 0, done.stderr
            (bed["host-a"].home / ".cache").rename(caches / "host")


@contextmanager
def installed_bed(directory: Path, caches: Path, *, host_count: int) -> Iterator[Bed]:
    """A bed with host-a, host-b and so on, which have the software from `fill_caches`."""
    names = [f"host-{letter}" for letter in "abcd"[:host_count]]
    with (
        TemporaryDirectory(dir="/tmp") as short_path,
        ssh_bed(directory, names, cache=caches / "laptop") as bed,
    ):
        bed.laptop.environment["TMPDIR"] = short_path  # the launcher would avoid a long one
        for host in bed.hosts:
            cache = host.home / ".cache"
            check_call(["cp", "--recursive", "--link", caches / "host", cache])
            owner = str(host.home.stat().st_uid)
            check_call(["find", cache, "-type", "d", "-exec", "chown", owner, "{}", "+"])
        yield bed


def run_on_hosts(
    bed: Bed, tables: dict[str, Any], *options: object, hosts: str | None = None
) -> CompletedProcess[str]:
    """Run an experiment from the laptop's home directory, with the results in out/ there."""
    file = write_experiment_file(bed.laptop.home, tables)
    return bed.laptop.comlad("run", file, "--hosts", hosts or bed.names, "--out", "out", *options)


def refusal_of(bed: Bed, tables: dict[str, Any], *options: str, hosts: str | None = None) -> str:
    """The output of a run that refuses its hosts, after it has waited for the setup of each."""
    constants = f"supervision.SETUP_WINDOW_S = {PATIENCE_S}"
    with live_run(bed, tables, *options, hosts=hosts, constants=constants) as run:
        assert run.wait() == 2, run.output
    return run.output


def simulated_digest(bed: Bed, tables: dict[str, Any]) -> str:
    """The digest of the model that the laptop computes in one process."""
    file = write_experiment_file(bed.laptop.home, tables)
    summary = run_summary(file, bed.laptop.home / "simulated", "--engine=inprocess")
    return str(summary["model_sha256"])


@dataclass
class LiveRun:
    """A run in the background, with its output directory and a file with everything it prints."""

    process: Process
    out: Path
    console: Path

    @property
    def output(self) -> str:
        return self.console.read_text()

    def latest_round(self) -> dict[str, Any] | None:
        path = self.out / "rounds.jsonl"
        if not path.exists():
            return None
        with path.open("rb") as file:
            file.seek(max(path.stat().st_size - 2**15, 0))
            lines = file.read().split(b"\n")  # the last line may be incomplete
        return json.loads(lines[-2]) if len(lines) > 1 else None

    def wait_for_round(self, *, missing: list[int]) -> None:
        """Wait for a new round in which exactly these devices have not replied."""
        earlier = self.latest_round()

        def has_happened() -> bool:
            assert self.process.poll() is None, self.output
            latest = self.latest_round()
            if latest is None or latest == earlier:
                return False
            return bool(latest.get("missing", []) == missing)

        timeout_s = LONG_PATIENCE_S if earlier is None else PATIENCE_S
        wait_until(has_happened, f"a round without devices {missing}", timeout_s)

    def wait_for_output(self, text: str) -> None:
        wait_until(lambda: text in self.output, f"{text!r} in {self.console}")

    def wait(self) -> int:
        wait_until(lambda: self.process.poll() is not None, f"the end of {self.console}")
        return self.process.wait()

    def interrupt(self) -> int:
        """Press Ctrl-C, and return the exit status."""
        self.process.send_signal(signal.SIGINT)
        return self.wait()


@contextmanager
def live_run(
    bed: Bed,
    tables: dict[str, Any],
    *options: str,
    out: str = "out",
    hosts: str | None = None,
    constants: str = "",
) -> Iterator[LiveRun]:
    """Start a run. `constants` shortens waits, as in "connection.SILENCE_S = 12"."""
    home = bed.laptop.home
    file = write_experiment_file(home, tables)
    arguments = ["run", file, "--hosts", hosts or bed.names, "--out", out, *options]
    command = comlad_with_constants(constants, *arguments)
    console = home / f"{out}.txt"
    with console.open("w") as text, bed.laptop.start(command, stdout=text, stderr=STDOUT) as job:
        yield LiveRun(job, home / out, console)


def leftovers(bed: Bed) -> list[object]:
    """The processes and temporary files of all machines. Keys are among the temporary files."""
    found: list[object] = [*bed.laptop.processes()]
    for host in bed.hosts:
        found += host.processes()
    for directory in temporary_directories(bed).values():
        found += directory.glob("comlad-*")
    return found


def temporary_directories(bed: Bed) -> dict[str, Path]:
    """The directory for temporary files of each machine, by name."""
    directories = {"laptop": Path(bed.laptop.environment["TMPDIR"])}
    return directories | {host.name: host.directory / "tmp" for host in bed.hosts}
