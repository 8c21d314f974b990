"""A forked process behaves like a new interpreter, and never outlives its owner."""

import asyncio
import os
import signal
import sys
from asyncio.subprocess import PIPE
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import psutil
import pytest
from support.cluster import (
    SMALL,
    comlad,
    descendants_of,
    has_ended,
    running,
    summary_in,
    wait_for_exits,
    wait_until,
    write_experiment_file,
)
from support.overrides import with_assignments
from support.parity import assert_same_run, run_simulated

from comlad.errors import ConfigError
from comlad.experiment.toml_tables import read_experiment
from comlad_deploy import subprocesses
from comlad_deploy.fork_server import RUN_MODULE, ForkedProcess, ForkServer
from comlad_deploy.namespaces import check_requirements
from comlad_deploy.processes import run_processes
from comlad_server.setup.prepare import prepare

pytestmark = [
    pytest.mark.central,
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
print(os.getcwd(), sorted(os.environ), signal.pthread_sigmask(signal.SIG_BLOCK, []))
print(os.getsid(0) == os.getpid(), os.listdir("/proc/self/fd"), signal.set_wakeup_fd(-1))
print([signal.getsignal(number) for number in sorted(signal.valid_signals())])
for stream in (sys.stdout, sys.stderr):
    print(stream.seekable(), stream.encoding, stream.errors, stream.line_buffering)
    stream.reconfigure(encoding="utf-8")
print("reason", file=sys.stderr)
sys.exit(7)
"""
OWNER = f"""
import asyncio, os, time
from comlad_deploy import subprocesses
from comlad_deploy.fork_server import RUN_MODULE, ForkServer

async def main():
    server = ForkServer()
    command = [*RUN_MODULE, "program", {SLEEP!r}]
    child = await subprocesses.start(
        command, stdout=asyncio.subprocess.PIPE, cwd=None, variables={{}}, fork_server=server
    )
    await child.stdout.readline()
    if os.fork() == 0:  # like the worker of a multiprocessing pool
        print(os.getpid(), flush=True)
        time.sleep(1000)
        os._exit(0)
    await child.wait()

asyncio.run(main())
"""
ATTACKED = with_assignments(
    SMALL, ["devices.byzantine=[3]", "attack.kind=sign-flip", "aggregator.kind=median"]
)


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


async def start(code: str, fork_server: ForkServer | None, **options: Any) -> subprocesses.Process:
    options = {"stdout": PIPE, "cwd": None, "variables": {"GIVEN": "1"}} | options
    command = [*RUN_MODULE, "program", code]
    return await subprocesses.start(command, fork_server=fork_server, **options)


async def outcome(process: subprocesses.Process) -> tuple[int, bytes, bytes]:
    """The exit status, stdout and stderr."""
    assert process.stdout is not None
    assert process.stderr is not None
    stdout = await process.stdout.read()
    stderr = await process.stderr.read()
    return await process.wait(), stdout, stderr


def run(
    code: str, fork_server: ForkServer | None, *, is_forked: bool, **options: Any
) -> tuple[int, bytes, bytes]:
    async def main() -> tuple[int, bytes, bytes]:
        process = await start(code, fork_server, **options)
        assert isinstance(process, ForkedProcess) == is_forked
        return await outcome(process)

    return asyncio.run(main())


def test_behaves_like_a_new_interpreter(fork_server: ForkServer) -> None:
    forked = run(DESCRIBE, fork_server, is_forked=True)

    assert forked == run(DESCRIBE, None, is_forked=False)
    assert forked[0] == 7


def test_follows_the_owners_current_directory_and_variables(
    fork_server: ForkServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fork_server.warm_up()
    (tmp_path / "site").mkdir()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("ADDED", "later")
    code = "print(os.getcwd(), os.environ['ADDED'], 'PATH' in os.environ)"

    _, output, _ = run(code, fork_server, is_forked=True, cwd="site", unset=["PATH"])

    assert output.decode() == f"{tmp_path / 'site'} later False\n"


def test_reports_a_missing_directory(fork_server: ForkServer) -> None:
    with pytest.raises(FileNotFoundError, match="no-such-directory"):
        run("", fork_server, is_forked=False, cwd="no-such-directory")


def test_a_long_command_line_leaves_the_variables_visible_to_a_watchdog(
    fork_server: ForkServer,
) -> None:
    code = "import psutil; print(psutil.Process().environ()['PATH'])" + " " * 50_000

    _, output, _ = run(code, fork_server, is_forked=True)

    assert output.decode() == os.environ["PATH"] + "\n"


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


@pytest.mark.parametrize("name", ["SIGINT", "SIGTERM", "SIGHUP", "SIGUSR1", "SIGUSR2"])
def test_a_signal_to_all_processes_leaves_the_child_time_to_finish(
    fork_server: ForkServer, name: str
) -> None:
    code = f"os.kill(os.getppid(), signal.{name}); sys.exit(5)"

    assert run(code, fork_server, is_forked=True)[0] == 5


def test_reports_the_signal_that_stopped_a_child(fork_server: ForkServer) -> None:
    async def main() -> int:
        process = await start(SLEEP, fork_server)
        await subprocesses.stop([process])
        status, _, _ = await outcome(process)
        return status

    assert asyncio.run(main()) == -signal.SIGTERM


def test_a_run_forks_by_default_and_gives_the_results_of_the_simulation(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    prepared = prepare(read_experiment(ATTACKED))
    monkeypatch.delattr(asyncio, "create_subprocess_exec")  # every process must be forked

    asyncio.run(run_processes(prepared, tmp_path / "forked"))

    run_simulated(prepared, tmp_path / "simulated")
    assert_same_run(tmp_path / "forked", tmp_path / "simulated")


@pytest.mark.long
@pytest.mark.parametrize("links", [{}, {"network": {"rtt_ms": 1}}], ids=["loopback", "emulated"])
def test_each_device_has_its_own_name_command_line_and_connection(
    links: dict[str, Any], tmp_path: Path
) -> None:
    if links:
        try:
            check_requirements()
        except ConfigError as error:
            pytest.skip(f"NOT TESTED HERE: {error}")
    file = write_experiment_file(tmp_path, ATTACKED | links | {"rounds": 10**6})
    rounds = tmp_path / "rounds.jsonl"

    with running(comlad("run", file, "--out", tmp_path)) as command:
        wait_until(lambda: rounds.exists() and rounds.stat().st_size > 0, "a round")
        processes = descendants_of(command)
        by_name = {process.name(): process for process in processes}
        names = ["comlad-dev-0", "comlad-dev-1", "comlad-dev-2", "comlad-byz-3"]
        lines = [" ".join(by_name[name].cmdline()) for name in names]
        sockets = [tcp_sockets(by_name[name]) for name in names]
        command.terminate()
        command.wait()

    assert "comlad-server" in by_name
    assert all(f"--device={device} " in line for device, line in enumerate(lines))
    assert [len(each) for each in sockets] == [1, 1, 1, 1]
    assert len(set.union(*sockets)) == 4
    wait_for_exits(processes)


def tcp_sockets(process: psutil.Process) -> set[str]:
    """The inodes of a process's TCP sockets. psutil does not look into other network namespaces."""
    directory = Path(f"/proc/{process.pid}")
    inodes: set[str] = set()
    for table in directory.glob("net/tcp*"):
        inodes.update(line.split()[9] for line in table.read_text().splitlines())
    files = {Path(os.path.realpath(link)).name for link in directory.glob("fd/*")}
    return {inode for inode in inodes if f"socket:[{inode}]" in files}


@pytest.mark.long
@pytest.mark.parametrize(
    "problem",
    [
        {"kind": "softmax-regression"},
        pytest.param({"kind": "torch", "model": "mlp", "data": "digits"}, marks=pytest.mark.torch),
    ],
    ids=["numpy", "torch"],
)
def test_fresh_interpreters_give_the_same_model_and_bytes(
    problem: dict[str, Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    prepared = prepare(read_experiment(ATTACKED | {"rounds": 2, "problem": problem}))

    asyncio.run(run_processes(prepared, tmp_path / "forked", 3))
    monkeypatch.delattr(ForkServer, "warm_up")
    asyncio.run(run_processes(prepared, tmp_path / "fresh", 3, fresh_interpreters=True))

    assert_same_run(tmp_path / "forked", tmp_path / "fresh")


@pytest.mark.torch
@pytest.mark.usefixtures("program_on_path")
def test_preloads_pytorch_only_on_request_and_reseeds_it() -> None:
    draw = "print(sys.modules['torch'].rand(4).tolist())"
    count_threads = "print(len(os.listdir(f'/proc/{os.getppid()}/task')))"
    with closing(ForkServer()) as server:
        server.warm_up(("torch",))
        first = run(draw, server, is_forked=True)
        second = run(draw, server, is_forked=True)
        threads = run(count_threads, server, is_forked=True)
        server.warm_up()
        has_torch = run("print('torch' in sys.modules)", server, is_forked=True)

    assert first[1] != second[1]
    assert threads == (0, b"1\n", b"")
    assert has_torch == (0, b"False\n", b"")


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
        monkeypatch.setattr("comlad_deploy.fork_server._MAIN_MODULE", "no_such_module")

        assert run("print('started')", broken, is_forked=False) == (0, b"started\n", b"")


@pytest.mark.long
@pytest.mark.usefixtures("program_on_path")
def test_ends_with_a_killed_owner_even_if_the_owner_has_forked() -> None:
    with running([sys.executable, "-c", OWNER], stdout=PIPE) as owner, ExitStack() as stack:
        assert owner.stdout is not None
        worker = psutil.Process(int(owner.stdout.readline()))
        stack.callback(worker.kill)
        fork_server, child = (each for each in descendants_of(owner) if each != worker)

        owner.kill()

        wait_for_exits([fork_server, child])


@pytest.mark.long
def test_a_run_stops_if_both_the_command_and_the_fork_server_are_killed(tmp_path: Path) -> None:
    file = write_experiment_file(tmp_path, SMALL | {"rounds": 10**6})
    rounds = tmp_path / "rounds.jsonl"
    with running(comlad("run", file, "--out", tmp_path)) as command:
        wait_until(lambda: rounds.exists() and rounds.stat().st_size > 0, "a round")
        processes = descendants_of(command)
        (fork_server,) = [each for each in processes if each.name() == "comlad-forks"]
        owner = psutil.Process(command.pid)
        owner.suspend()  # it must not react
        wait_until(lambda: owner.status() == psutil.STATUS_STOPPED, "the suspension")

        fork_server.kill()
        owner.kill()

    wait_for_exits(processes)
    assert summary_in(tmp_path)["stopped"] == "stopped by SIGTERM"


@pytest.mark.long
def test_closing_does_not_wait_for_the_imports(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "slow.py").write_text("import time\ntime.sleep(60)\nopen('imported', 'w').close()")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)

    with closing(ForkServer()) as server:
        server.warm_up(("slow",))

    assert not (tmp_path / "imported").exists()
