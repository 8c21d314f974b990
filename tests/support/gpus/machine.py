"""Processes that see GPUs: real ones if this machine has enough, otherwise the stand-in.

A test must assert the same on both. The test's own process never uses a GPU.
"""

import hashlib
import inspect
import json
import os
import pickle
import shutil
import subprocess
import sys
import textwrap
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from typing import Any, Self

import pytest

from comlad.system.programs import process_environment, program_search_path
from support.cluster import comlad, running
from support.gpus import stand_in, usage
from support.paths import ROOT

_HERE = Path(__file__).parent
_TESTS = _HERE.parents[1]
_VISIBLE = "CUDA_VISIBLE_DEVICES"

_DESCRIBE_TORCH = """
import json, torch
counts = {"cuda": torch.cuda.device_count(), "mps": int(torch.backends.mps.is_available())}
print(json.dumps([counts, torch.__version__, torch.__path__[0]]))
"""
_CALL_FUNCTION = """
import importlib, pathlib, pickle, sys
folder, module, name, exchange = sys.argv[1:]
sys.path.insert(0, folder)
function = getattr(importlib.import_module(module), name)
file = pathlib.Path(exchange)
arguments, options = pickle.loads(file.read_bytes())
file.write_bytes(pickle.dumps(function(*arguments, **options)))
"""


@dataclass(frozen=True)
class GpuUser:
    """A process that has started CUDA.

    Args:
        command: Its `sys.argv`.
        gpus: The GPUs on which it has allocated memory, numbered as on the whole machine.
    """

    command: list[str]
    gpus: list[int]


@dataclass(frozen=True)
class Machine:
    """Starts processes that see GPUs, and waits for them.

    Args:
        directory: The working directory of the processes.
        environment: Their environment variables, which also suit `support.cluster.running`.
        gpu_names: The name of each GPU in CUDA_VISIBLE_DEVICES.
    """

    directory: Path
    environment: Mapping[str, str]
    gpu_names: tuple[str, ...]

    @classmethod
    def create(cls, directory: Path, kind: str, count: int = 1, *, is_noisy: bool = False) -> Self:
        """Create a machine with `count` GPUs of the kind "cuda" or "mps", or skip the test.

        With `is_noisy`, the stand-in imitates the rounding errors of real convolutions.
        """
        environment = gpu_environment(kind, count, is_noisy=is_noisy)
        environment[usage.LOG_VARIABLE] = str(directory / "gpu-users.jsonl")
        return cls(directory, environment, _gpu_names(environment, count))

    def only(self, *gpus: int) -> Self:
        """The same machine, but CUDA_VISIBLE_DEVICES lists only these GPUs, possibly none."""
        names = [self.gpu_names[gpu] for gpu in gpus]
        return self.with_variables({_VISIBLE: ",".join(names)})

    def with_variables(self, variables: Mapping[str, str]) -> Self:
        return replace(self, environment={**self.environment, **variables})

    def run(self, *command: object, check: bool = True) -> subprocess.CompletedProcess[str]:
        """Run a command until it exits. With `check`, it must succeed."""
        words = list(map(str, command))
        pipes: dict[str, Any] = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        with running(words, env=self.environment, cwd=self.directory, **pipes) as process:
            output, errors = process.communicate()

        assert process.returncode == 0 or not check, output + errors
        return subprocess.CompletedProcess(words, process.returncode, output, errors)

    def comlad(self, *arguments: object, check: bool = True) -> subprocess.CompletedProcess[str]:
        return self.run(*comlad(*arguments), check=check)

    def python(self, source: str, *arguments: object) -> str:
        """Run Python code, which may be indented, and return its output."""
        return self.run(sys.executable, "-c", textwrap.dedent(source), *arguments).stdout

    def call[**P, T](self, function: Callable[P, T], *arguments: P.args, **options: P.kwargs) -> T:
        """Call a top-level function of a test module in a new process.

        The arguments and the result are pickled. They must not contain GPU tensors, or instances
        of the test module's own classes.
        """
        file = Path(inspect.getfile(function))
        exchange = self.directory / "call.pickle"
        exchange.write_bytes(pickle.dumps((arguments, options)))
        self.python(_CALL_FUNCTION, file.parent, file.stem, function.__name__, exchange)
        result: T = pickle.loads(exchange.read_bytes())
        return result

    def gpu_users(self) -> list[GpuUser]:
        """The processes that have started CUDA and have exited, except for killed ones."""
        log = Path(self.environment[usage.LOG_VARIABLE])
        lines = log.read_text("utf-8").splitlines() if log.exists() else []
        users = []
        for entry in map(json.loads, lines):
            gpus = [self.gpu_names.index(name) for name in entry["gpus"]]
            users.append(GpuUser(entry["command"], gpus))
        return users


def gpu_environment(kind: str, count: int, *, is_noisy: bool = False) -> dict[str, str]:
    """The environment variables of a process that sees exactly `count` GPUs."""
    environment = process_environment()
    folders = [str(_HERE / "startup"), str(ROOT), str(_TESTS), environment.get("PYTHONPATH")]
    environment["PYTHONPATH"] = os.pathsep.join(filter(None, folders))
    environment["PATH"] = program_search_path()

    real_count = _installed_torch().gpu_counts[kind]
    if real_count > count:
        environment[_VISIBLE] = ",".join(_gpu_names(environment, count))
    if real_count >= count:
        return environment

    _skip_without_stand_in(f"{count} {kind} GPUs")
    environment.pop(_VISIBLE, None)
    if kind == "cuda":
        environment["PATH"] += os.pathsep + str(_HERE / "bin")
    library = str(_compile_stand_in())
    return environment | stand_in.variables(kind, count, library=library, is_noisy=is_noisy)


def _gpu_names(environment: Mapping[str, str], count: int) -> tuple[str, ...]:
    if _VISIBLE in environment:
        return tuple(environment[_VISIBLE].split(",")[:count])
    return tuple(map(str, range(count)))


@dataclass(frozen=True)
class _Torch:
    gpu_counts: dict[str, int]
    version: str
    folder: str


@cache
def _installed_torch() -> _Torch:
    """Ask a new process, so that this process never starts CUDA."""
    output = subprocess.check_output([sys.executable, "-c", _DESCRIBE_TORCH])
    return _Torch(*json.loads(output))


def _skip_without_stand_in(wanted: str) -> None:
    torch = _installed_torch()
    if any(torch.gpu_counts.values()):
        pytest.skip(f"NOT APPLICABLE: needs {wanted}, and this machine has different GPUs")
    if sys.platform != "linux":
        pytest.skip("needs a GPU, or Linux for the stand-in")
    if not shutil.which("g++"):
        pytest.skip("needs a GPU, or g++ to compile the stand-in")


def _compile_stand_in() -> Path:
    """Compile the library into out/, once for each source and each installation of PyTorch."""
    import fcntl

    torch = _installed_torch()
    source = _HERE / "stand_in.cpp"
    identity = source.read_bytes() + f"{torch.folder} {torch.version}".encode()
    library = ROOT / "out" / "gpu-stand-in" / f"{hashlib.sha256(identity).hexdigest()}.so"
    library.parent.mkdir(parents=True, exist_ok=True)

    with library.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # the other workers of pytest-xdist wait here
        if library.exists():
            return library

        partial = library.with_suffix(".partial")
        command = ["g++", "-std=c++20", "-shared", "-fPIC", "-w", str(source), "-o", str(partial)]
        command += [f"-I{torch.folder}/include", f"-L{torch.folder}/lib", "-lc10", "-ltorch_cpu"]
        command += [f"-Wl,-rpath,{torch.folder}/lib", "-Wl,--version-script=/dev/stdin"]
        # Hide the C++ symbols, or PyTorch would use our unoptimized copies of its inline functions.
        subprocess.run(command, input=b"{ local: _Z*; };", check=True)
        return partial.rename(library)
