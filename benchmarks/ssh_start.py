"""The time until `comlad run --hosts` has finished its first round, on new and on known hosts.

Each repetition creates three bare hosts whose links the kernel limits, and runs the digits example
on them twice. The first run installs the software, and the second one finds it in the hosts'
caches. The launcher's own cache is filled beforehand, so no download flatters the ratio.

This requires Linux, root and sshd. It uses the test bed, so run it with `PYTHONPATH=tests`.
"""

import argparse
import time
from pathlib import Path
from statistics import median
from subprocess import DEVNULL
from tempfile import TemporaryDirectory
from typing import NamedTuple

from support.cluster import comlad
from support.ssh_hosts import Bed, ssh_bed

from benchmarks.harness import Rows, describe_machine, markdown

_EXPERIMENT = Path(__file__).parents[1] / "examples/digits/digits.toml"
_POLL_S = 0.01


class Start(NamedTuple):
    """The cost of reaching the end of the first round."""

    seconds: float  # since the command was started
    megabytes: float  # that all hosts have received


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rate", default="20mbit", help="of each host's link, in both directions")
    parser.add_argument("--repeat", type=int, default=5, help="the number of repetitions")
    options = parser.parse_args()
    print(f"{markdown(measure(options.rate, options.repeat))}\n\n{describe_machine()}")


def measure(rate: str, repeat: int) -> Rows:
    """Yield a row for each repetition, and one with the median of each column."""
    yield "repetition", "first run (s)", "second run (s)", "ratio", "first (MB)", "second (MB)"
    rows = []
    with TemporaryDirectory() as name:
        cache = Path(name, "cache")
        with ssh_bed(Path(name, "warm-up"), cache=cache) as bed:
            _start(bed, "out")

        for repetition in range(1, repeat + 1):
            with TemporaryDirectory() as directory, ssh_bed(Path(directory), cache=cache) as bed:
                for host in bed.hosts:
                    host.shape(rate)
                first = _start(bed, "first")
                second = _start(bed, "second")

            ratio = second.seconds / first.seconds
            row = (first.seconds, second.seconds, ratio, first.megabytes, second.megabytes)
            rows.append(row)
            yield str(repetition), *row
    yield "median", *(median(column) for column in zip(*rows, strict=True))


def _start(bed: Bed, out: str) -> Start:
    """Run the experiment to its end. Raises RuntimeError if it fails."""
    rounds = bed.laptop.home / out / "rounds.jsonl"
    command = comlad("run", _EXPERIMENT, "--hosts", bed.names, "--out", out, "--json")
    earlier_bytes = sum(host.received_bytes() for host in bed.hosts)

    started = time.perf_counter()
    with bed.laptop.start(command, stdout=DEVNULL) as launcher:
        while launcher.poll() is None and not (rounds.exists() and rounds.stat().st_size):
            time.sleep(_POLL_S)
        seconds = time.perf_counter() - started
        received_bytes = sum(host.received_bytes() for host in bed.hosts) - earlier_bytes
        if launcher.wait() != 0:
            raise RuntimeError("the measurement is invalid, because the run failed")
    return Start(seconds, received_bytes / 1e6)


if __name__ == "__main__":
    main()
