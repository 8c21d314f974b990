"""A forked process behaves like a new interpreter, and never outlives its owner."""

import asyncio
import os
import signal
import subprocess
import sys
from asyncio.subprocess import PIPE
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import psutil
import pytest
from support.cluster import SMALL, wait_until
from support.parity import assert_same_run, run_simulated

from comlad.config import with_assignments
from comlad.experiment import read_experiment
from comlad_deploy import _subprocesses
from comlad_deploy.fork_server import ForkedProcess, ForkServer
from comlad_deploy.processes import run_processes
from comlad_server.setup import prepare

pytestmark = [
    pytest.mark.integration,
    pytest.mark.skipif(sys.platform != "linux", reason="processes are forked on Linux only"),
]

# Runs its argument as Python code.
PROGRAM = "import os, signal, sys, time\nexec(sys.argv[1])\n"
SLEEP = "print('ready', flush=True); time.sleep(10**6)"
DESCRIBE = """
import atexit
atexit.register(print, "exit handler")
print(__name__, sys.argv, sys.path, repr(sys.stdin.read()), os.environ["GIVEN"])
print(os.getsid(0) == os.getpid(), os.listdir("/proc/self/fd"), signal.set_wakeup_fd(-1))
print([signal.getsignal(number) for number in sorted(signal.valid_signals())])
for stream in (sys.stdout, sys.stderr):
    print(stream.seekable(), stream.encoding, stream.errors, stream.line_buffering)
    stream.reconfigure(encoding="utf-8")
print("reason", file=sys.stderr)
sys.exit(7)
"""


@pytest.fixture(scope="module")
def program_on_path(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    directory = tmp_path_factory.mktemp("modules")
    (directory / "program.py").write_text(PROGRAM)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", str(directory), prepend=os.pathsep)
        yield


@pytest.fixture(scope="module")
def fork_server(program_on_path: None) -> Iterator[ForkServer]:
    with closing(ForkServer()) as server:
        yield server


async def start(code: str, fork_server: ForkServer | None) -> _subprocesses.Process:
    command = [*_subprocesses.RUN_MODULE, "program", code]
    return await _subprocesses.start(
        command, stdout=PIPE, cwd=None, variables={"GIVEN": "1"}, fork_server=fork_server
    )


async def outcome(process: _subprocesses.Process) -> tuple[int, bytes, bytes]:
    """The exit status, stdout and stderr."""
    assert process.stdout is not None
    assert process.stderr is not None
    stdout = await process.stdout.read()
    stderr = await process.stderr.read()
    return await process.wait(), stdout, stderr


def run(code: str, fork_server: ForkServer | None, *, is_forked: bool) -> tuple[int, bytes, bytes]:
    async def main() -> tuple[int, bytes, bytes]:
        process = await start(code, fork_server)
        assert isinstance(process, ForkedProcess) == is_forked
        return await outcome(process)

    return asyncio.run(main())


def has_ended(process: psutil.Process) -> bool:
    try:
        return process.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


def test_behaves_like_a_new_interpreter(fork_server: ForkServer) -> None:
    forked = run(DESCRIBE, fork_server, is_forked=True)

    assert forked == run(DESCRIBE, None, is_forked=False)
    assert forked[0] == 7


def test_flushes_the_files_that_a_plugin_leaves_open(
    fork_server: ForkServer, tmp_path: Path
) -> None:
    log = tmp_path / "log"
    (tmp_path / "plugin.py").write_text(f"file = open({str(log)!r}, 'w')\nfile.write('kept')\n")

    run(f"sys.path.append({str(tmp_path)!r}); import plugin", fork_server, is_forked=True)

    assert log.read_text() == "kept"


def test_children_draw_different_unseeded_numbers(fork_server: ForkServer) -> None:
    code = "import numpy, random; print(numpy.random.rand(), random.random())"

    first, second = (run(code, fork_server, is_forked=True)[1].split() for _ in range(2))

    assert len({*first, *second}) == 4


def test_forks_from_a_single_thread(fork_server: ForkServer) -> None:
    code = "print(len(os.listdir(f'/proc/{os.getppid()}/task')), 'grpc' in sys.modules)"

    assert run(code, fork_server, is_forked=True) == (0, b"1 True\n", b"")


def test_a_signal_to_all_processes_leaves_the_child_time_to_finish(fork_server: ForkServer) -> None:
    code = "os.kill(os.getppid(), signal.SIGTERM); sys.exit(5)"

    assert run(code, fork_server, is_forked=True)[0] == 5


def test_reports_the_signal_that_stopped_a_child(fork_server: ForkServer) -> None:
    async def main() -> int:
        process = await start(SLEEP, fork_server)
        await _subprocesses.stop([process])
        status, _, _ = await outcome(process)
        return status

    assert asyncio.run(main()) == -signal.SIGTERM


def test_an_attacked_run_gives_the_results_of_the_simulation(
    fork_server: ForkServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    attacked = with_assignments(
        SMALL, ["devices.byzantine=1", "attack.kind=sign-flip", "aggregator.kind=median"]
    )
    prepared = prepare(read_experiment(attacked))
    monkeypatch.delattr(asyncio, "create_subprocess_exec")  # every process must be forked

    asyncio.run(run_processes(prepared, tmp_path / "forked", fork_server=fork_server))

    run_simulated(prepared, tmp_path / "simulated")
    assert_same_run(tmp_path / "forked", tmp_path / "simulated")


@pytest.mark.long
def test_a_killed_fork_server_fails_its_children_and_is_replaced(fork_server: ForkServer) -> None:
    _, parent, _ = run("print(os.getppid())", fork_server, is_forked=True)
    killed = psutil.Process(int(parent))
    code = f"os.kill(os.getppid(), signal.SIGKILL); {SLEEP}"

    status, _, _ = run(code, fork_server, is_forked=True)
    wait_until(lambda: has_ended(killed), "the end of the fork server")

    assert status == -signal.SIGKILL
    assert run("print('started')", fork_server, is_forked=True) == (0, b"started\n", b"")


@pytest.mark.long
@pytest.mark.usefixtures("program_on_path")
def test_starts_an_interpreter_if_the_fork_server_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    with closing(ForkServer()) as broken:
        monkeypatch.setattr("comlad_deploy.fork_server.__name__", "no_such_module")

        assert run("print('started')", broken, is_forked=False) == (0, b"started\n", b"")


@pytest.mark.long
@pytest.mark.usefixtures("program_on_path")
def test_ends_its_children_and_itself_if_the_owner_is_killed() -> None:
    code = f"""
import asyncio
from comlad_deploy.fork_server import ForkServer

async def main():
    server = ForkServer()
    child = await server.start("program", [{SLEEP!r}], variables={{}}, has_stdout=True)
    print(await child.stdout.readline(), flush=True)
    await child.wait()

asyncio.run(main())
"""
    with subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE) as owner:
        assert owner.stdout is not None
        owner.stdout.readline()
        descendants = psutil.Process(owner.pid).children(recursive=True)
        owner.kill()

    assert len(descendants) == 2
    wait_until(lambda: all(map(has_ended, descendants)), "the end of both processes")
