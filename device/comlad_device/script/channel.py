"""The local channel between a training script and the process that runs its device.

Each message is a JSON header with an event name and fields, followed by any vectors. The two sides
exchange these messages, in order:

    script   join      the arguments of `comlad.join`
    device   share     the descriptor of the shared vector, on Linux
    device   welcome   the layout of the model, the facts about the run, and its `Signs`
    script   ready     the model matches the layout; its own weights; whether it evaluates
    device   round     the model, the buffers, the subsets and the seed    (these two repeat)
    script   reply     metrics; the change of the model and the new buffers, unless skipped
    device   final     the final model and buffers
    script   reply     metrics of the final model; whether it wants the best model
    device   best      the best model and buffers, if wanted; "no-best" if there is none

The *shared vector* has the size of the model, and lies in memory that both processes map. It
carries the model or the change in the messages above without a copy. The device writes a round's
model into it, and the script replaces that model with its change. Only the side that has received
the latest of these messages may use it. Without a shared vector, all vectors use the channel.

A script with state sends a "snapshot" after each update. The device may send "restore" before a
round or the final model; see `snapshots.py`. The script may also send a "note" at any time, and
"welcome" returns the latest notes to it; see `notes.py`.

With error feedback, the model of a round is not the global one. If the script is to evaluate the
global model, the device first sends "evaluate" with that model, and waits for "loaded".

With [devices] overlap, the global model of a round arrives only after the script has trained that
round. If the script is to evaluate it, the device then sends "score" with that model, and the
script answers with a "reply" that has all metrics of the round, and with a new "snapshot".

Each round and the final model carry the current facts. A script that has trained with outdated
facts sends "outdated" with a reason instead of its reply; see `run_description.py`.

`comlad check` adds three messages, which `inspection.py` describes.

Either side may send "error" with a reason instead, and then closes the channel. A message
with which the script skips a round or leaves early also has a `Failure` in the field "failure".
"""

import json
import os
from collections.abc import Iterable, Sequence
from multiprocessing.connection import Client, Connection, Listener
from typing import Any, NamedTuple

import numpy as np

from comlad.arrays.blocks import blocks
from comlad.arrays.lazy import LazyVector
from comlad.arrays.tensors import Array
from comlad_device.script._shared import create_file, map_vector, receive_file, send_file

# The environment variable that tells a script where to connect: the result of `listen`.
INVITATION = "COMLAD_CHANNEL"
# `multiprocessing` allocates the whole rest of a message for every read, so vectors are sent in
# pieces of this size.
_PIECE_BYTES = 2**20


class Message(NamedTuple):
    event: str
    fields: dict[str, Any]
    vectors: Sequence[Array] = ()


class ScriptChannel:
    """One end of the channel. Sending and receiving raise OSError or EOFError once it is closed.

    Attributes:
        shared: The shared vector; None until `share` has succeeded at either end.
    """

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self.shared: Array | None = None

    @classmethod
    def connect(cls, invitation: str) -> ScriptChannel:
        """Connect to the listener that `listen` returned together with this invitation."""
        key, encoded_address = invitation.split(" ", maxsplit=1)
        address = json.loads(encoded_address)
        if not isinstance(address, str):  # a host and a port, where Unix sockets are unavailable
            address = tuple(address)
        return cls(Client(address, authkey=bytes.fromhex(key)))

    def share(self, length: int, dtype: str) -> None:
        """Create the shared vector, filled with zeros, if the system supports it."""
        descriptor = create_file(length * np.dtype(dtype).itemsize)
        if descriptor is None:
            return
        try:
            self.shared = map_vector(descriptor, dtype)
            self.send("share", dtype=dtype)
            send_file(self._connection, descriptor)
        finally:
            os.close(descriptor)

    def send(self, event: str, *vectors: Array | LazyVector, **fields: Any) -> None:
        """Send one-dimensional `vectors`, and `fields` that JSON can encode."""
        sizes = [
            None if vector is self.shared else (vector.dtype.name, len(vector))
            for vector in vectors
        ]
        self._connection.send_bytes(json.dumps([event, fields, sizes]).encode())
        for vector in vectors:
            if vector is self.shared:
                continue
            for piece in _pieces(vector):
                self._connection.send_bytes(np.ascontiguousarray(vector[piece]).view(np.uint8).data)

    def receive(self) -> Message:
        event, fields, sizes = json.loads(self._connection.recv_bytes())
        if event == "share":
            self._receive_shared(fields["dtype"])
            return self.receive()
        return Message(event, fields, [self._receive_vector(size) for size in sizes])

    def _receive_vector(self, size: tuple[str, int] | None) -> Array:
        if size is None:
            assert self.shared is not None
            return self.shared
        dtype, length = size
        vector = np.empty(length, dtype)
        for piece in _pieces(vector):
            data = self._connection.recv_bytes()
            if len(data) != vector[piece].nbytes:  # an exception has interrupted the sender
                raise EOFError("the channel delivered an incomplete vector")
            vector[piece] = np.frombuffer(data, dtype)
        return vector

    def _receive_shared(self, dtype: str) -> None:
        descriptor = receive_file(self._connection)
        try:
            self.shared = map_vector(descriptor, dtype)
        finally:
            os.close(descriptor)

    def close(self) -> None:
        self._connection.close()
        self.shared = None


def _pieces(vector: Array | LazyVector) -> Iterable[slice]:
    return blocks(len(vector), _PIECE_BYTES // vector.dtype.itemsize)


def listen() -> tuple[Listener, str]:
    """Create a local socket or pipe, and an invitation with its secret key and address."""
    key = os.urandom(16)
    try:
        listener = Listener(authkey=key)
    except OSError:  # TMPDIR is too long for a socket's path, or its file system has no sockets
        listener = Listener(("127.0.0.1", 0), authkey=key)
    return listener, f"{key.hex()} {json.dumps(listener.address)}"
