"""Remove the interfaces that Windows lacks from each process with this directory on its path.

The standard library keeps the functions that it needs to start processes on this system. POSIX-only
modules and uvloop cannot be imported, and /proc, directories and libc cannot be opened.
"""

# ruff: noqa: E402

import _socket
import sys

for name in ("AF_UNIX", "socketpair"):
    vars(_socket).pop(name, None)  # before `socket` copies them

import _signal  # type: ignore[import-not-found]

for name in [name for name in vars(_signal) if name.startswith(("SIG", "pthread_", "sig"))]:
    if name not in ("SIGINT", "SIGTERM", "SIGABRT", "SIG_DFL", "SIG_IGN", "signal"):
        delattr(_signal, name)  # before `signal` builds its enumeration

import asyncio
import mmap
import os
import random  # noqa: F401 (registers a fork handler)
import socket
import subprocess

# psutil has separate code for Windows. Its code for this system needs `resource` and AF_UNIX.
vars(socket)["AF_UNIX"] = 1
import psutil  # noqa: F401

del vars(socket)["AF_UNIX"]

_MISSING_IN_OS = """
    O_CLOEXEC O_DIRECTORY O_NOFOLLOW O_NONBLOCK chown fchmod fdatasync fork getloadavg getpgid
    geteuid getuid killpg mkfifo nice posix_fallocate pread pwrite readv register_at_fork
    sched_getaffinity sched_setaffinity set_blocking setpgid setsid sysconf writev
"""
for name in _MISSING_IN_OS.split():
    vars(os).pop(name, None)
for name in [name for name in vars(mmap) if name.startswith(("MADV_", "MAP_", "PROT_"))]:
    delattr(mmap, name)
subprocess.Popen.kill = lambda self: self.send_signal(9)  # type: ignore[method-assign]
del asyncio.SelectorEventLoop.add_signal_handler  # the base class raises NotImplementedError
sys.modules.update(dict.fromkeys(["fcntl", "grp", "pwd", "resource", "termios", "uvloop"]))  # type: ignore[arg-type]


def _refuse(event: str, arguments: tuple[object, ...]) -> None:
    if event not in ("ctypes.dlopen", "open", "os.listdir") or not _is_called_by_comlad():
        return
    if event == "ctypes.dlopen" and arguments[0] is None:
        raise TypeError("there is no libc")
    if isinstance(path := arguments[0], str | os.PathLike):
        if os.fspath(path).startswith("/proc/"):
            raise FileNotFoundError(path)
        if event == "open" and os.path.isdir(path):
            raise PermissionError(path)


def _is_called_by_comlad() -> bool:
    """Libraries such as psutil are exempt, because they have separate code for Windows."""
    frame = sys._getframe(1).f_back
    while frame and frame.f_globals.get("__name__", "").startswith(("ctypes", "pathlib")):
        frame = frame.f_back
    return frame is not None and frame.f_globals.get("__name__", "").startswith("comlad")


sys.addaudithook(_refuse)
