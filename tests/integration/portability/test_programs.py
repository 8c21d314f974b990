"""Starting and stopping programs has the same effect on every system."""

import os
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import Mock

import psutil
import pytest
from support.cluster import PATIENCE_S, wait_for_exits

from comlad.paths import shell_command
from comlad.system import programs, watchdog
from comlad.system.watchdog import marked_processes

# Each program prints a line when it is ready. A long sleep stands for work that only a signal ends.
WITH_CHILD = """
import subprocess, sys
child = "import os, time; print(os.getpid(), flush=True); time.sleep(1000)"
subprocess.run([sys.executable, "-c", child])
"""
WITH_HANDLER = """
import sys, time
from comlad.system.signals import handle_signals
with handle_signals(lambda number: sys.exit(100 + number)):
    print(flush=True)
    while True:
        time.sleep(0.01)
"""
WITH_BUSY_EVENT_LOOP = """
import asyncio, os, time
from comlad.system.programs import run_coroutine
from comlad.system.signals import exit_in_time, handle_signals

async def compute():
    print(flush=True)
    time.sleep(1000)

with exit_in_time(1, stop=lambda number: os._exit(100 + number)), handle_signals():
    run_coroutine(asyncio.sleep(0))
    run_coroutine(compute())
"""
WITH_CLOSING_EVENT_LOOP = """
import asyncio, os, time
from comlad.system.programs import run_coroutine
from comlad.system.signals import exit_in_time, handle_signals

async def clean_up_slowly():
    try:
        await asyncio.Event().wait()
    finally:
        print(flush=True)
        time.sleep(1000)

async def leave_a_task():
    task = asyncio.create_task(clean_up_slowly())
    await asyncio.sleep(0)
    return task

with exit_in_time(1, stop=lambda number: os._exit(100 + number)), handle_signals():
    run_coroutine(leave_a_task())
"""
WITH_IDLE_EVENT_LOOP = """
import asyncio, sys
from comlad.system.programs import run_coroutine
from comlad.system.signals import handle_signals

async def wait():
    print(flush=True)
    await asyncio.Event().wait()

with handle_signals(lambda number: sys.exit(100 + number)):
    run_coroutine(wait())
"""


@contextmanager
def running(code: str) -> Iterator[tuple[subprocess.Popen[str], str]]:
    """Yield a program in its own group, and its first line."""
    command = [sys.executable, "-c", code]
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, text=True, **programs.OWN_GROUP
    ) as process:
        try:
            assert process.stdout is not None
            yield process, process.stdout.readline()
        finally:
            process.kill()


@pytest.mark.parametrize(
    "code",
    [WITH_HANDLER, WITH_BUSY_EVENT_LOOP, WITH_CLOSING_EVENT_LOOP, WITH_IDLE_EVENT_LOOP],
    ids=["plain", "busy", "closing", "idle"],
)
def test_sigterm_calls_the_handler_of_a_program(code: str) -> None:
    with running(code) as (process, _):
        programs.send_signal(process.pid, signal.SIGTERM)

        assert process.wait(PATIENCE_S) == 100 + signal.SIGTERM


def test_sigterm_ends_a_group_without_handlers() -> None:
    with running(WITH_CHILD) as (process, child):
        processes = [psutil.Process(process.pid), psutil.Process(int(child))]

        programs.send_signal(process.pid, signal.SIGTERM, to_group=True)

        wait_for_exits(processes)


@pytest.mark.parametrize("kill", ["kill_group", "kill_family"])
def test_killing_reaches_the_children(kill: str) -> None:
    with running(WITH_CHILD) as (process, child):
        processes = [psutil.Process(process.pid), psutil.Process(int(child))]

        getattr(programs, kill)(process.pid)

        wait_for_exits(processes)


def test_stopping_a_program_that_has_exited_is_not_an_error() -> None:
    with running("print()") as (process, _):
        process.wait()

        programs.send_signal(process.pid, signal.SIGTERM)
        programs.kill_group(process.pid)
        programs.kill_family(process.pid)


@pytest.mark.parametrize("name", ["./bin/tool", "tool"])
def test_a_program_is_found_in_the_directory_and_the_path_of_the_child(
    name: str, tmp_path: Path
) -> None:
    # A program that needs no files next to it. Without input, both exit with the status 0.
    original = os.environ["COMSPEC"] if sys.platform == "win32" else "/bin/sh"
    copy = tmp_path / "bin" / f"tool{Path(original).suffix}"
    copy.parent.mkdir()
    if sys.platform == "win32":
        shutil.copy(original, copy)
    else:
        copy.symlink_to(original)
    environment = os.environ | {"PATH": str(copy.parent)}

    command = programs.resolve_command([name], tmp_path, environment)

    subprocess.run(command, cwd=tmp_path, env=environment, input=b"", check=True)


def test_a_child_gets_working_sockets_and_the_same_environment() -> None:
    code = """
import sys
from comlad.system.programs import received_sockets
for index, each in enumerate(received_sockets()):
    each.sendall(f"{index} {sys.prefix}".encode())
"""
    pairs = [socket.socketpair(), socket.socketpair()]

    with programs.start_with_sockets(["-c", code], [far for _, far in pairs]):
        for index, (near, far) in enumerate(pairs):
            far.close()
            with near:
                assert near.recv(4096).decode() == f"{index} {sys.prefix}"


@pytest.mark.parametrize(
    "word", [r"out\run", "my run", "a&b", "it's", "my runs\\", 'command=["python","a&b.py"]']
)
def test_the_systems_shell_reads_a_suggested_command_as_it_is_meant(
    word: str, tmp_path: Path
) -> None:
    script = tmp_path / "echo.py"
    script.write_text("import sys; print(*sys.argv[1:], sep='|')")
    command = shell_command(sys.executable, str(script), word)

    done = subprocess.run(command, shell=True, capture_output=True, text=True, check=True)

    assert done.stdout.strip() == word


def listed_process(pid: int, *, parent: int, started: float, is_marked: bool = False) -> Mock:
    info = {"ppid": parent, "create_time": started, "status": psutil.STATUS_RUNNING}
    environment = {"MARKER": "1"} if is_marked else {}
    return Mock(pid=pid, info=info, environ=Mock(return_value=environment))


def test_an_older_orphan_is_not_the_child_of_a_process_that_reuses_a_pid(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # On Windows, the desktop is such an orphan, and most programs are its descendants.
    desktop = listed_process(1, parent=2, started=10)
    marked = listed_process(2, parent=0, started=20, is_marked=True)
    child = listed_process(3, parent=2, started=20)
    monkeypatch.setattr(psutil, "process_iter", lambda _: [desktop, marked, child])
    monkeypatch.setattr(watchdog, "ADOPTS_ORPHANS", False)

    assert marked_processes("MARKER") == {marked, child}


def test_a_child_is_found_after_the_clock_was_set_back(monkeypatch: pytest.MonkeyPatch) -> None:
    marked = listed_process(2, parent=0, started=20, is_marked=True)
    child = listed_process(3, parent=2, started=15)
    monkeypatch.setattr(psutil, "process_iter", lambda _: [marked, child])
    monkeypatch.setattr(watchdog, "ADOPTS_ORPHANS", True)

    assert marked_processes("MARKER") == {marked, child}


def test_killing_spares_an_orphan_whose_parents_pid_a_child_reuses(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with (
        running(WITH_HANDLER) as (script, _),
        running(WITH_HANDLER) as (editor, _),
        running(WITH_HANDLER) as (worker, _),
    ):
        parents = {worker.pid: script.pid, editor.pid: worker.pid}
        with monkeypatch.context() as patches:
            patches.setattr(psutil, "_ppid_map", lambda: parents)
            patches.setattr(programs, "ADOPTS_ORPHANS", False)
            programs.kill_family(script.pid)

        worker.wait(PATIENCE_S)
        programs.send_signal(editor.pid, signal.SIGTERM)
        assert editor.wait(PATIENCE_S) == 100 + signal.SIGTERM


def test_an_unreadable_process_does_not_hide_the_marked_ones(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    unreadable = listed_process(1, parent=0, started=10)
    unreadable.environ.side_effect = OSError("its memory is protected")
    marked = listed_process(2, parent=0, started=20, is_marked=True)
    monkeypatch.setattr(psutil, "process_iter", lambda _: [unreadable, marked])

    assert marked_processes("MARKER") == {marked}


def test_a_script_that_needs_an_interpreter_is_not_a_program_on_windows(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "device.js").touch(mode=0o755)
    monkeypatch.setattr(programs, "_IS_WINDOWS", True)

    assert programs.find_program("./device.js", tmp_path) is None


@pytest.mark.parametrize(
    ("program", "expected"), [("tool", "second/tool.cmd"), ("tool.exe", "third/tool.exe")]
)
def test_on_windows_the_first_folder_of_the_path_wins_and_not_the_working_directory(
    program: str, expected: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("tool.exe", "first/tool.js", "second/tool.cmd", "third/tool.exe"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).touch()
    folders = [str(tmp_path / name) for name in ("first", "second", "third")]
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(programs, "_IS_WINDOWS", True)

    # A stray separator leaves an empty entry, which cmd.exe ignores.
    path = programs.find_program(program, search_path=os.pathsep.join(["", *folders]))

    assert path == str(tmp_path / expected)


def test_a_command_may_name_files_in_the_home_directory() -> None:
    command = programs.resolve_command(["~/tool", "~/data", "~", "a~/b"], None, {})

    assert [Path(word) for word in command[:2]] == [Path.home() / "tool", Path.home() / "data"]
    assert command[2:] == ["~", "a~/b"]  # only "~/" is expanded, as with --hosts
