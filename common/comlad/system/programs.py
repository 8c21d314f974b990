"""Start and stop programs, on POSIX systems and on Windows.

On POSIX, a program is asked to stop with SIGTERM, and its children belong to its process group.
Windows can only end a process at once, so it gets two substitutes:

- A program that has called `accept_sigterm` waits for an event that is named after its PID, and
  then raises SIGTERM in itself. Any other program is killed, which is also SIGTERM's default
  action. Ctrl-Break is not used, because it needs a console that both processes share.
- A program's descendants take the place of its group. They often include the program itself,
  because the `python.exe` of a virtual environment only launches the real interpreter.
"""

import ctypes
import os
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import cache
from itertools import product
from pathlib import Path
from threading import Thread, current_thread, main_thread
from typing import TYPE_CHECKING, Any
from weakref import WeakSet

from comlad.paths import expand_home, is_path

if TYPE_CHECKING:  # these modules are slow to import
    import asyncio

    import psutil


_IS_WINDOWS = sys.platform == "win32"
# Windows cannot send Ctrl-C to a chosen program. Its console sends it to all programs instead.
CAN_FORWARD_CTRL_C = not _IS_WINDOWS
# On Windows, an orphan keeps the PID of its dead parent, which a later process can reuse.
ADOPTS_ORPHANS = not _IS_WINDOWS
# On Windows, Ctrl-C cannot interrupt a wait for a lock, a queue or a process. The main thread must
# therefore split such a wait into steps of this length, between which the handlers run.
SIGNAL_POLL_S = 0.2

# The options of `Popen` that start a program in its own group, out of reach of a terminal's Ctrl-C.
OWN_GROUP: Mapping[str, Any]
if sys.platform == "win32":
    OWN_GROUP = {"creationflags": subprocess.CREATE_NEW_PROCESS_GROUP}
else:
    OWN_GROUP = {"start_new_session": True}

_WINDOWS_PROGRAM_SUFFIXES = (".com", ".exe", ".bat", ".cmd")  # in the order of cmd.exe
# From the Windows API.
_EVENT_MODIFY_STATE = 2
_INFINITE = -1
_WAIT_OBJECT_0 = 0


def find_program(
    name: str, directory: str | Path | None = None, search_path: str | None = None
) -> str | None:
    """The path of an executable file, or None if there is none.

    Args:
        name: A path, or a bare name. On Windows, the suffix ".exe" is optional.
        directory: The start of a relative path (default: the working directory).
        search_path: The PATH for a bare name (default: `program_search_path`).
    """
    if is_path(name):
        name = str(Path(directory or "", name).absolute())
    search_path = search_path or program_search_path()
    if not _IS_WINDOWS:
        return shutil.which(name, path=search_path)

    # `which` would look in the working directory first, and accept scripts that need a shell.
    names = [name + suffix for suffix in _WINDOWS_PROGRAM_SUFFIXES]
    if name.lower().endswith(_WINDOWS_PROGRAM_SUFFIXES):
        names = [name]
    folders = [folder for folder in search_path.split(os.pathsep) if folder]
    for folder, file_name in product(folders, names):
        path = Path(folder, file_name)
        with suppress(OSError):  # an unreadable folder
            if path.is_file():
                return str(path)
    return None


def program_search_path() -> str:
    """A PATH on which "python" is this interpreter, even if its environment is not activated."""
    return os.pathsep.join([str(Path(sys.executable).parent), *os.get_exec_path()])


def resolve_command(
    command: Sequence[str], directory: str | Path | None, environment: Mapping[str, str]
) -> list[str]:
    """Expand "~/", and make `Popen` look in the child's PATH and working directory, as on POSIX.

    Windows uses those of the parent, and first searches the directory of the running interpreter.
    In a virtual environment, "python" would therefore be the base interpreter.
    """
    name, *arguments = expand_home(command)
    if _IS_WINDOWS:
        name = find_program(name, directory, environment.get("PATH")) or name
    return [name, *arguments]


def process_environment() -> dict[str, str]:
    """The environment for a child process, with one BLAS thread to save memory."""
    environment = {**os.environ, "OPENBLAS_NUM_THREADS": "1", "OMP_NUM_THREADS": "1"}
    if _IS_WINDOWS:  # the parent decodes the output as UTF-8
        environment["PYTHONIOENCODING"] = "utf-8"
    return environment


def start_with_sockets(
    arguments: Sequence[str], sockets: Sequence[socket.socket], **options: Any
) -> subprocess.Popen[bytes]:
    """Start Python in its own group, with copies of sockets that it gets from `received_sockets`.

    Args:
        arguments: The arguments of the interpreter.
        sockets: The caller may close them afterwards.
        options: Passed to `Popen`.
    """
    environment = process_environment()
    options.update(OWN_GROUP, stdin=subprocess.PIPE, env=environment)
    if sys.platform == "win32":
        # A socket is shared with one PID, so bypass a venv's launcher, as `multiprocessing` does.
        environment["__PYVENV_LAUNCHER__"] = sys.executable
        process = subprocess.Popen([sys._base_executable, *arguments], **options)
        handles = [each.share(process.pid).hex() for each in sockets]
    else:
        descriptors = [each.fileno() for each in sockets]
        process = subprocess.Popen([sys.executable, *arguments], pass_fds=descriptors, **options)
        handles = [str(descriptor) for descriptor in descriptors]

    assert process.stdin is not None
    with suppress(OSError), process.stdin:  # the caller notices if the process has exited
        process.stdin.write(" ".join(handles).encode())
    return process


def received_sockets() -> list[socket.socket]:
    """The sockets of a process that `start_with_sockets` has started."""
    handles = sys.stdin.read().split()
    if sys.platform == "win32":
        return [socket.fromshare(bytes.fromhex(handle)) for handle in handles]
    return [socket.socket(fileno=int(handle)) for handle in handles]


def new_event_loop() -> asyncio.AbstractEventLoop:
    """Create the event loop of a server or a device."""
    try:
        import uvloop
    except ImportError:  # uvloop does not support Windows
        import asyncio

        # Under Wine, the default proactor loop can miss a wakeup from a thread, and then hangs.
        loop = asyncio.SelectorEventLoop()
        _wake_for_handlers(loop)
        return loop
    return uvloop.new_event_loop()


def _wake_for_handlers(loop: asyncio.AbstractEventLoop) -> None:
    """Wake a loop regularly, because a signal does not interrupt its wait on Windows."""
    loop.call_later(SIGNAL_POLL_S, _wake_for_handlers, loop)


def run_coroutine[T](work: Coroutine[Any, Any, T]) -> T:
    """Like `asyncio.run`, but `work` can always start processes, and `exit_in_time` stays in force.

    On Windows, only a proactor loop can start processes, but Jupyter changes the default. A
    proactor loop would take over the wakeup descriptor of `exit_in_time`, so ours restores the
    descriptor, and instead wakes up regularly to let signal handlers run.
    """
    import asyncio

    loop_factory = None
    if sys.platform == "win32":

        class PollingLoop(asyncio.ProactorEventLoop):
            def __init__(self) -> None:
                with _keep_wakeup_descriptor():
                    super().__init__()
                _wake_for_handlers(self)

            def close(self) -> None:
                with _keep_wakeup_descriptor():
                    super().close()

        loop_factory = PollingLoop

    return asyncio.run(work, loop_factory=loop_factory)


def lower_priority(niceness: int) -> None:
    """Give this process less CPU time than others, unless a sandbox forbids that."""
    with suppress(OSError):
        if sys.platform == "win32":
            import psutil

            psutil.Process().nice(psutil.BELOW_NORMAL_PRIORITY_CLASS)
        else:
            os.nice(niceness)


def at_fork(**callbacks: Callable[[], object]) -> None:
    """Like `os.register_at_fork`, but does nothing on a system that cannot fork."""
    if not _IS_WINDOWS:
        os.register_at_fork(**callbacks)


@cache
def closed_in_forks() -> WeakSet[Any]:
    """Return the shared set of pipes, sockets and locks that every forked child closes."""
    resources: WeakSet[Any] = WeakSet()

    def close_all() -> None:
        for resource in list(resources):
            resource.close()

    at_fork(after_in_child=close_all)
    return resources


def send_signal(pid: int, number: int, *, to_group: bool = False) -> None:
    """Send a signal to a process, or to the group that it leads, unless it has exited.

    On Windows, only SIGTERM has an effect, and it always covers the process's descendants.
    """
    if not _IS_WINDOWS:
        send = os.killpg if to_group else os.kill
        # macOS raises PermissionError if only zombies are left.
        with suppress(ProcessLookupError, PermissionError):
            send(pid, number)
    elif number == signal.SIGTERM:
        # The first program that accepts the signal is responsible for its own children.
        for process in _family(pid):
            if _set_sigterm_event(process.pid):
                return
        kill_family(pid)


def signal_self(number: int) -> None:
    """Send a signal to this process, from any thread."""
    if _IS_WINDOWS:  # `os.kill` would end the process without calling a handler
        signal.raise_signal(number)
    else:
        os.kill(os.getpid(), number)


def kill_group(pid: int) -> None:
    """Kill a process that was started with `OWN_GROUP`, and the other processes of its group."""
    if _IS_WINDOWS:
        kill_family(pid)
    else:
        send_signal(pid, signal.SIGKILL, to_group=True)


def kill_family(pid: int) -> None:
    """Kill a process and its descendants, even those in other groups. Linux needs /proc for it."""
    import psutil

    for process in _family(pid):
        with suppress(psutil.Error):
            process.kill()


@cache  # once per process
def accept_sigterm() -> None:
    """Let `send_signal` reach this process's handler for SIGTERM on Windows too."""
    if not _IS_WINDOWS:
        return

    kernel = _windows_kernel()
    event = kernel.CreateEventW(None, False, False, _sigterm_event_name(os.getpid()))

    def raise_on_event() -> None:
        while kernel.WaitForSingleObject(event, _INFINITE) == _WAIT_OBJECT_0:
            signal_self(signal.SIGTERM)

    Thread(target=raise_on_event, daemon=True).start()


@contextmanager
def _keep_wakeup_descriptor() -> Iterator[None]:
    if current_thread() is not main_thread():  # only the main thread can replace it
        yield
        return

    descriptor = signal.set_wakeup_fd(-1)
    try:
        yield
    finally:
        signal.set_wakeup_fd(descriptor)


def _set_sigterm_event(pid: int) -> bool:
    """Return False if the process has not called `accept_sigterm`."""
    kernel = _windows_kernel()
    event = kernel.OpenEventW(_EVENT_MODIFY_STATE, False, _sigterm_event_name(pid))
    if event:
        kernel.SetEvent(event)
        kernel.CloseHandle(event)
    return bool(event)


def _sigterm_event_name(pid: int) -> str:
    """The name is local to the login session, and other users have no access to the event."""
    return f"Local\\comlad-sigterm-{pid}"


def _windows_kernel() -> ctypes.CDLL:
    """Load kernel32 privately, because other libraries declare argument types in the shared one."""
    return ctypes.CDLL("kernel32")


def _family(pid: int) -> list[psutil.Process]:
    """A process and its descendants, parents first; empty if the process has exited."""
    import psutil

    try:
        root = psutil.Process(pid)
        if ADOPTS_ORPHANS:  # one scan of all processes is then enough
            return [root, *root.children(recursive=True)]

        # A child must be younger than its parent, or it is the orphan of a reused PID. With
        # `recursive=True`, psutil would compare each descendant only with the root.
        family = [root]
        for process in family:
            with suppress(psutil.Error):
                family.extend(process.children())
    except psutil.Error, OSError:  # OSError: /proc is unavailable
        return []
    return family
