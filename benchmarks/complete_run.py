"""Run a large model to its end with one site, and print the peak memory and disk space.

After the first checkpoint, the server and the site are killed and started again. The run then
resumes, and the script receives the final model, which must equal the server's. The script only
adds noise, and has no optimizer state. This benchmark requires Linux.
"""

import argparse
import hashlib
import json
import os
import re
import signal
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from subprocess import DEVNULL, Popen
from tempfile import TemporaryDirectory

import numpy as np
import psutil

import comlad
from benchmarks.harness import Rows, describe_machine, markdown
from benchmarks.large_models import Workload, free_address, server_arguments, write_inputs
from benchmarks.large_script import INITIAL_VALUE, TENSOR_VALUES, tensor_name
from comlad_server.records.checkpoint_format import checkpoint_path

_CHECKOUT = Path(__file__).resolve().parents[1]
_ROUNDS = 4
_CHECKPOINT_ROUND = 2
_POLL_S = 0.2
_MIN_AVAILABLE_BYTES = 1.5e9  # the benchmark stops before the machine runs out of memory


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.complete_run", description=__doc__)
    parser.add_argument("--millions", type=int, default=600, help="of parameters")
    parser.add_argument("--preset", default="robust-fine-tuning")
    parser.add_argument("--script", choices=["first", "resumed"], help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.script:
        _train(options.millions, is_first=options.script == "first")
        return

    workload = Workload(
        preset=options.preset,
        tensors=options.millions,
        sites=1,
        rounds=_ROUNDS,
        checkpoint_every=_CHECKPOINT_ROUND,
    )
    with TemporaryDirectory() as directory:
        print(f"{markdown(_measure(workload, Path(directory)))}\n\n{describe_machine()}")


def _measure(workload: Workload, directory: Path) -> Rows:
    write_inputs(directory, workload)
    out = directory / "out"
    meter = _Meter(directory)
    started = time.monotonic()

    with _federation(workload, directory, is_first=True) as processes:
        meter.watch(processes, until=lambda: _has_checkpoint(directory))
    # On a slow machine, the time alone can make an earlier checkpoint due.
    saved = max(round for round in range(_ROUNDS) if checkpoint_path(out, round).exists())
    with _federation(workload, directory, is_first=False) as processes:
        meter.watch(processes, until=lambda: all(each.poll() == 0 for each in processes.values()))
    seconds = time.monotonic() - started

    script = json.loads((directory / "script.json").read_text())
    model = np.load(out / "model.npy", mmap_mode="r")
    if script["rounds"] != list(range(saved, _ROUNDS)):
        raise RuntimeError(f"the resumed script has trained the rounds {script['rounds']}")
    if hashlib.sha256(model).hexdigest() != script["sha256"]:
        raise RuntimeError("the script's final model differs from the server's")
    if (model[-TENSOR_VALUES:] == INITIAL_VALUE).all():
        raise RuntimeError("the end of the model was not trained")

    final = json.loads((out / "summary.json").read_text())["final_model"]
    yield f"{workload.tensors} million parameters, {seconds:.0f} s", "GB", "float32 models"
    for name, size in {**meter.peak_bytes, "final model": final["bytes"]}.items():
        yield name, size / 1e9, size / model.nbytes


def _has_checkpoint(directory: Path) -> bool:
    """Return True once the script is paused after the checkpoint, and that is on disk."""
    return (directory / "paused").exists() and any(directory.glob("out/checkpoints/*.npz"))


@contextmanager
def _federation(
    workload: Workload, directory: Path, *, is_first: bool
) -> Iterator[dict[str, Popen[bytes]]]:
    """Run the server and the site until the block ends, and then kill them."""
    address = free_address()
    environment = os.environ | {
        "PYTHONPATH": os.pathsep.join([str(_CHECKOUT), os.environ.get("PYTHONPATH", "")]),
        "COMLAD_SERVER": address,
        "COMLAD_DEVICE": "0",
        "XDG_STATE_HOME": str(directory / "state"),
        "XDG_CACHE_HOME": str(directory / "cache"),
    }
    server = server_arguments(workload, address)
    if not is_first:
        server.append("--resume")
    phase = "first" if is_first else "resumed"
    site = ["-m", "benchmarks.complete_run", f"--millions={workload.tensors}", f"--script={phase}"]

    processes = {
        name: Popen([sys.executable, *words], cwd=directory, env=environment, stdout=DEVNULL)
        for name, words in [("server", server), ("site", site)]
    }
    try:
        yield processes
    finally:
        for process in processes.values():
            for member in _family(process):
                with suppress(psutil.NoSuchProcess):
                    member.kill()
            process.wait()


class _Meter:
    """Samples the memory of the processes and the size of their directory, and keeps the peaks.

    Memory excludes mapped files, whose pages the kernel can evict. Shared memory counts once.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self.peak_bytes: dict[str, int] = {}

    def watch(self, processes: dict[str, Popen[bytes]], until: Callable[[], bool]) -> None:
        while not until():
            for name, process in processes.items():
                if process.poll():
                    raise RuntimeError(f"the {name} has exited with status {process.returncode}")
            if psutil.virtual_memory().available < _MIN_AVAILABLE_BYTES:
                raise MemoryError(f"the machine is out of memory; the peaks were {self.peak_bytes}")

            server = _memory_bytes(processes["server"])
            site = _memory_bytes(processes["site"])
            sample = {
                "memory of the server": server,
                "memory of the site, with the script's model": site,
                "memory of both": server + site,
                "disk space of the server": _disk_bytes(self._directory / "out"),
                "disk space of the site": _disk_bytes(self._directory / "state"),
            }
            for name, size in sample.items():
                self.peak_bytes[name] = max(size, self.peak_bytes.get(name, 0))
            time.sleep(_POLL_S)


def _family(process: Popen[bytes]) -> list[psutil.Process]:
    """A running process and its descendants."""
    if process.poll() is None:
        with suppress(psutil.NoSuchProcess):
            parent = psutil.Process(process.pid)
            return [parent, *parent.children(recursive=True)]
    return []


def _memory_bytes(process: Popen[bytes]) -> int:
    private = 0
    shared = 0
    for member in _family(process):
        with suppress(OSError):
            status = Path(f"/proc/{member.pid}/status").read_text()
            kilobytes = dict(re.findall(r"Rss(Anon|Shmem):\s*(\d+)", status))
            private += int(kilobytes.get("Anon", 0))
            shared = max(shared, int(kilobytes.get("Shmem", 0)))
    return 1024 * (private + shared)


def _disk_bytes(directory: Path) -> int:
    """The size of a directory's files, counting hard links once."""
    size_by_inode = {}
    for parent, _, names in os.walk(directory):
        for name in names:
            with suppress(FileNotFoundError):
                status = Path(parent, name).stat()
                size_by_inode[status.st_ino] = status.st_size
    return sum(size_by_inode.values())


def _train(tensors: int, *, is_first: bool) -> None:
    """The site's script. The first one pauses after the checkpoint, until it is killed."""
    noise = 1e-3 * np.random.default_rng(0).standard_normal(TENSOR_VALUES, np.float32)
    model = {
        tensor_name(index): np.full(TENSOR_VALUES, INITIAL_VALUE, np.float32)
        for index in range(tensors)
    }
    rounds = []
    with comlad.join(model) as run:
        for round in run:
            if is_first and round.number == _CHECKPOINT_ROUND:
                Path("paused").touch()
                signal.pause()
            for tensor in model.values():
                np.add(tensor, noise, out=tensor)
            round.send()
            rounds.append(round.number)

    digest = hashlib.sha256()
    for tensor in model.values():
        digest.update(tensor.data)
    Path("script.json").write_text(json.dumps({"rounds": rounds, "sha256": digest.hexdigest()}))


if __name__ == "__main__":
    main()
