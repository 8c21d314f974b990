"""Memory that a script shares with its device process.

The memory is an anonymous file, whose descriptor travels over the channel's Unix socket. It does
not count against the size of /dev/shm, no other process can open it by name, and the kernel frees
it once both processes have exited. Only Linux has such files.
"""

import ctypes
import mmap
import os
import socket
import sys
from multiprocessing.connection import Connection

import numpy as np

from comlad.arrays.tensors import Array

_MFD_CLOEXEC = 1  # from linux/memfd.h


def create_file(size: int) -> int | None:
    """Return the descriptor of `size` zero bytes in memory; None if the system cannot do that."""
    if not 0 < size <= sys.maxsize:  # the size comes from the server, and is not checked yet
        return None
    try:
        # Many builds of Python, such as conda's, lack `os.memfd_create`.
        descriptor: int = ctypes.CDLL(None).memfd_create(b"comlad", _MFD_CLOEXEC)
    except AttributeError, OSError, TypeError:
        return None
    if descriptor < 0:
        return None

    try:
        os.ftruncate(descriptor, size)
    except OSError:  # it exceeds `ulimit -f`
        os.close(descriptor)
        return None
    return descriptor


def map_vector(descriptor: int, dtype: str) -> Array:
    """Map a whole file as a writable vector, which stays valid after the descriptor is closed."""
    return np.frombuffer(mmap.mmap(descriptor, 0), dtype)


def send_file(connection: Connection, descriptor: int) -> None:
    """Pass a descriptor to `receive_file` at the other end, without waiting for that call."""
    # Not `multiprocessing.reduction`, which waits for an acknowledgement. The script may not be
    # reading yet.
    with _duplicate_socket(connection) as channel:
        socket.send_fds(channel, [b"\x01"], [descriptor])


def receive_file(connection: Connection) -> int:
    """Wait for a descriptor, which the caller must close; raises EOFError if none arrives."""
    with _duplicate_socket(connection) as channel:
        _, descriptors, _, _ = socket.recv_fds(channel, bufsize=1, maxfds=1)
    if not descriptors:
        raise EOFError("the channel delivered no file descriptor")
    return descriptors[0]


def _duplicate_socket(connection: Connection) -> socket.socket:
    duplicate = socket.socket(fileno=os.dup(connection.fileno()))
    # After `socket.setdefaulttimeout`, creating the duplicate makes the connection non-blocking.
    duplicate.setblocking(True)
    return duplicate
