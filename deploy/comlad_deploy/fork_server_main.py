"""The fork server's process: import comlad once, and fork for each request (Linux only).

The owner (see `fork_server.py`) sends each request over a socket, together with three descriptors:
a status pipe, the child's stdout, and its stderr. The status pipe carries a line with the child's
PID, and later a line with its exit status. When the socket closes, even because the owner was
killed, the fork server ends the remaining children and exits.
"""

import atexit
import gc
import importlib
import io
import json
import os
import runpy
import select
import signal
import socket
import sys
from collections.abc import Iterable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass

from comlad.system.grpc_settings import configure_grpc
from comlad.system.watchdog import end_children
from comlad_deploy.namespaces import enter_namespace

# Importing these modules must start no thread, because threads do not survive a fork. gRPC starts
# its threads only with the first channel or server.
_PRELOADED = (
    "numpy.random",
    "comlad_server.cli",
    "comlad_server.server",
    "comlad_device.cli",
    "comlad_device.client.participation",
)
_MAX_REQUEST_BYTES = 2**20


@dataclass(frozen=True)
class ForkRequest:
    """A request to run `python -P -m module arguments`.

    Attributes:
        name: The name of the process in `top`. Linux keeps the first 15 bytes.
        environment: All environment variables.
        directory: The working directory, as an absolute path.
        namespace: The holder PID of a network namespace to run in.
    """

    module: str
    arguments: list[str]
    name: str
    environment: dict[str, str]
    directory: str
    namespace: int | None = None


def parse_pid(line: bytes) -> int | None:
    """Parse the first line of a status pipe. Return None if the child could not be started."""
    return int(line.removeprefix(b"pid ")) if line.startswith(b"pid ") else None


def parse_exit_status(line: bytes) -> int:
    """Parse the last line of a status pipe. The status is negative if a signal ended the child."""
    return int(line.removeprefix(b"exit "))


def main() -> None:
    """Run the fork server, whose stdin is the socket. Each child continues with its module."""
    *libraries, _padding = sys.argv[1:]
    # Otherwise setproctitle overwrites /proc/PID/environ, where a watchdog looks for its marker.
    os.environ["SPT_NOENV"] = "1"
    _rename("comlad-forks", ["comlad fork server"])
    _preload([*_PRELOADED, *libraries])

    request = _serve()
    if request is not None:
        sys.argv[1:] = request.arguments
        runpy.run_module(request.module, run_name="__main__", alter_sys=True)


def _serve() -> ForkRequest | None:
    """Fork for each request. Return the request in a child, and None once the owner is gone."""
    with ExitStack() as server_only:  # a child undoes all of this before it runs its module
        # Schedulers signal all processes of a job, and the children then need time to save. If the
        # signals were ignored instead of blocked, a new child could miss one.
        blocked = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)
        previous_mask = signal.pthread_sigmask(signal.SIG_BLOCK, blocked)
        server_only.callback(signal.pthread_sigmask, signal.SIG_SETMASK, previous_mask)
        link = server_only.enter_context(socket.socket(fileno=os.dup(0)))
        child_exits = _watch_child_exits(server_only)

        status_pipes: dict[int, int] = {}  # by PID
        while True:
            ready, _, _ = select.select([link, child_exits], [], [])
            if child_exits in ready:
                child_exits.recv(4096)
                _report_exits(status_pipes)
                continue

            message, descriptors, _, _ = socket.recv_fds(link, _MAX_REQUEST_BYTES, maxfds=3)
            if not message:
                end_children()
                return None
            status, stdout, stderr = descriptors
            try:
                pid = os.fork()
            except OSError:  # without a PID, the owner starts the process itself
                _close_all(descriptors)
                continue
            if pid == 0:
                break
            status_pipes[pid] = status
            _close_all([stdout, stderr])

    # The PID comes after the setup: if the setup fails, the owner starts the process itself.
    request = ForkRequest(**json.loads(message))
    _set_up_child(request)
    os.write(status, f"pid {os.getpid()}\n".encode())
    _redirect_streams(stdout, stderr)
    _close_all([*descriptors, *status_pipes.values()])
    return request


def _set_up_child(request: ForkRequest) -> None:
    """Give this fork the settings that a new interpreter would have."""
    os.setsid()
    os.chdir(request.directory)
    os.environ.clear()
    os.environ.update(request.environment)
    if request.namespace is not None:
        enter_namespace(request.namespace)
    _rename(request.name, [sys.executable, "-P", "-m", request.module, *request.arguments])

    # Otherwise all devices would draw the same unseeded numbers. Python reseeds `random` itself.
    sys.modules["numpy.random"].seed()
    if "torch" in sys.modules:
        sys.modules["torch"].default_generator.seed()


def _rename(name: str, command: Sequence[str]) -> None:
    """Set the name and the command line that `ps` and `top` show for this process."""
    from setproctitle import setproctitle, setthreadtitle  # installed only on Linux

    # setproctitle accepts only valid UTF-8, but a path may contain any bytes.
    setproctitle(" ".join(command).encode(errors="replace").decode())
    setthreadtitle(name)


def _redirect_streams(stdout: int, stderr: int) -> None:
    stdin = os.open(os.devnull, os.O_RDONLY)
    for standard_descriptor, descriptor in enumerate([stdin, stdout, stderr]):
        os.dup2(descriptor, standard_descriptor)
    os.close(stdin)

    for name in ("stdout", "stderr"):
        _reopen_stream(name)


def _preload(modules: Sequence[str]) -> None:
    # A child must copy each page of memory that it writes to, even for a reference count. So it
    # should neither scan these modules for garbage, nor take them apart when it exits.
    preloaded: set[str] = set()
    atexit.register(_hide_modules, preloaded)  # runs after the exit handlers of these modules
    gc.disable()

    configure_grpc()
    for module in modules:
        importlib.import_module(module)

    gc.freeze()
    gc.enable()
    preloaded.update(sys.modules.keys() - {"__main__", "builtins", "sys"})


def _hide_modules(names: Iterable[str]) -> None:
    """Remove modules from `sys.modules`, where Python looks for the modules to clean up at exit."""
    for name in names:
        sys.modules.pop(name, None)


def _watch_child_exits(stack: ExitStack) -> socket.socket:
    """Return a socket that becomes readable when a child exits, until `stack` closes."""
    reader, writer = map(stack.enter_context, socket.socketpair())
    writer.setblocking(False)
    previous_descriptor = signal.set_wakeup_fd(writer.fileno())
    stack.callback(signal.set_wakeup_fd, previous_descriptor)

    previous_handler = signal.signal(signal.SIGCHLD, lambda *_: None)
    stack.callback(signal.signal, signal.SIGCHLD, previous_handler)
    return reader


def _report_exits(status_pipes: dict[int, int]) -> None:
    """Send the exit status of each child that has exited, and forget the child."""
    for pid in list(status_pipes):
        exited, status = os.waitpid(pid, os.WNOHANG)
        if exited:
            pipe = status_pipes.pop(pid)
            with suppress(BrokenPipeError):  # the owner no longer waits for this child
                os.write(pipe, f"exit {os.waitstatus_to_exitcode(status)}\n".encode())
            os.close(pipe)


def _reopen_stream(name: str) -> None:
    """Replace a stream in `sys`, because it remembers whether its previous file could seek."""
    old = getattr(sys, name)
    buffering = 0 if old.write_through else -1
    file = open(old.fileno(), "wb", buffering, closefd=False)  # noqa: SIM115  # stays open
    stream = io.TextIOWrapper(
        file,
        encoding=old.encoding,
        errors=old.errors,
        line_buffering=old.line_buffering,
        write_through=old.write_through,
    )
    setattr(sys, name, stream)
    setattr(sys, f"__{name}__", stream)


def _close_all(descriptors: Sequence[int]) -> None:
    for descriptor in descriptors:
        os.close(descriptor)


if __name__ == "__main__":
    main()
