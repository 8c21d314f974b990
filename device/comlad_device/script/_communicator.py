"""The script's end of the channel, for a script that runs as one process.

A script can also run as several ranks, which all run the same code in `_run.py`. That code
therefore follows three rules:

- Every message, and every copy between the model and a flat vector, passes through `Communicator`.
- All ranks call the methods of `Communicator` in the same order.
- Only rank 0, the leader, holds flat vectors. On the other ranks they are empty, so a decision that
  depends on their values is made with `Communicator.decide`.
"""

import atexit
import os
import sys
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from subprocess import DEVNULL, PIPE, Popen, TimeoutExpired
from typing import Any

import numpy as np

from comlad.arrays.lazy import LazyVector
from comlad.arrays.tensors import Array, Shapes, total_size
from comlad.errors import ComladError
from comlad.system.programs import OWN_GROUP, at_fork
from comlad_device.script.channel import INVITATION, Message, ScriptChannel
from comlad_device.script.failures import failure_of_error
from comlad_device.script.model.tensors import ModelTensors, Reader

# The time that the device process gets to deliver the last metrics after the script has left.
_EXIT_S = 30.0
_UNUSABLE_INVITATION = (
    "cannot connect to the comlad process that has started this script. It accepts one connection, "
    "from its own host and container, so run comlad-device inside srun, ssh or docker, as in "
    "`srun comlad-device ... -- python train.py`. Ranks of one device must import torch before "
    "comlad.join, and rank 0 must run on that host. To use --max-restarts, run torchrun without "
    "comlad-device"
)


class Communicator:
    """Connects the processes of a script to each other and to the device; here, a single process.

    Attributes:
        rank: The index of this process among them.
        size: The number of processes that train the device's model together.
    """

    rank = 0
    size = 1

    def __init__(self) -> None:
        self._channel: ScriptChannel | None = None

    @property
    def is_leader(self) -> bool:
        """Whether this process holds the channel and the flat vectors."""
        return self.rank == 0

    def connect(self, cleanup: ExitStack) -> None:
        """Open the channel to the device; `cleanup` closes it."""
        self._channel = _connect(cleanup)

    def send(self, event: str, *vectors: Array | LazyVector, **fields: Any) -> None:
        """Send the leader's message to the device."""
        assert self._channel is not None
        try:
            self._channel.send(event, *vectors, **fields)
        except OSError:
            self._read_message()  # raises the reason why the device process has exited
            raise

    def receive(self) -> Message:
        """Wait for the device's next message. Every rank receives its event and its fields."""
        return self._read_message()

    def leave(self, error: BaseException | None, event: str, /, **fields: Any) -> None:
        """Send the last message, if the device is still there.

        Args:
            error: The exception with which this process leaves, if any.

        Raises:
            ComladError: The `error` only results from an earlier failure of a different rank.
        """
        if self._channel is not None:
            with suppress(OSError):
                self._channel.send(event, **fields)
        elif self.is_leader:
            # `comlad.join` has refused its arguments. The script may catch that, and join again.
            atexit.register(_send_unless_joined, event, fields)

    def initial_vector(self, shapes: Shapes, dtype: str) -> Array:
        """A flat vector of zeros for the script's own weights: the shared vector, if any."""
        if self._channel is not None and self._channel.shared is not None:
            return self._channel.shared
        return np.zeros(total_size(shapes) if self.is_leader else 0, dtype)

    def load(self, tensors: ModelTensors, shapes: Shapes, vector: Array) -> None:
        """Set the shared tensors on every rank from the leader's flat vector."""
        tensors.load(shapes, vector)

    def read(self, reader: Reader, tensors: ModelTensors, shapes: Shapes, vector: Array) -> Array:
        """Update the leader's flat vector with a method of `ModelTensors`, and return it."""
        return reader(tensors, shapes, vector)

    def check_replicas(self, tensors: ModelTensors) -> None:
        """Warn if the ranks have trained different values of a parameter that they all hold."""

    def decide[T](self, function: Callable[[], T]) -> T:
        """Call a function on the leader only, and return its small result on every rank."""
        return function()

    def exchange[T](self, value: T) -> list[T]:
        """Return the small values of all ranks, in rank order, on every rank."""
        return [value]

    def gather(self, blob: LazyVector) -> list[LazyVector]:
        """Return the blobs of all ranks on the leader, and an empty list on the other ranks."""
        return [blob]

    def scatter(self, blobs: Sequence[bytes]) -> bytes:
        """Return this rank's entry of the leader's `blobs`, which has one for each rank."""
        return blobs[0]

    def _read_message(self) -> Message:
        assert self._channel is not None
        try:
            message = self._channel.receive()
        except EOFError, OSError:
            raise ComladError("the comlad-device process has exited", code="stopped") from None
        if message.event == "error":
            raise ComladError(message.fields["reason"])
        return message


def _send_unless_joined(event: str, fields: dict[str, Any]) -> None:
    """Tell the process that has started this script why the script has never joined."""
    if INVITATION in os.environ:
        with suppress(OSError, ComladError), ExitStack() as cleanup:
            _connect(cleanup).send(event, **fields)


def _connect(cleanup: ExitStack) -> ScriptChannel:
    """Connect to the process that has started this script, or start a comlad-device."""
    # A script's own child processes must not inherit the invitation.
    invitation = os.environ.pop(INVITATION, "")
    if not invitation:
        invitation = _start_device(cleanup)

    try:
        channel = ScriptChannel.connect(invitation)
    except (EOFError, OSError) as error:
        raise ComladError(_UNUSABLE_INVITATION, code="unavailable") from error
    cleanup.callback(channel.close)
    atexit.register(_announce_exit, channel)
    # Close the channel in forked workers, which would keep it open after the script is killed.
    at_fork(after_in_child=channel.close)
    return channel


def _announce_exit(channel: ScriptChannel) -> None:
    """Tell the device why a script exits that has used `comlad.join` without a `with` block."""
    uncaught_error = getattr(sys, "last_value", None)
    reason = "the script exited before the run was over"
    with suppress(OSError):  # a `with` block has closed the channel
        channel.send("error", reason=reason, failure=failure_of_error(uncaught_error))


def _start_device(cleanup: ExitStack) -> str:
    """Start a comlad-device process, and return its invitation."""
    command = [sys.executable, "-P", "-m", "comlad_device.for_parent"]
    # The device gets its own group, so that Ctrl-C reaches only the script. It exits when the
    # channel closes.
    process = Popen(command, stdin=DEVNULL, stdout=PIPE, **OWN_GROUP)
    cleanup.callback(_wait_for_exit, process)

    assert process.stdout is not None
    with process.stdout:
        invitation: str = process.stdout.readline().decode().strip()
    if not invitation:
        raise ComladError("comlad-device could not be started; see its message above")
    return invitation


def _wait_for_exit(process: Popen[bytes]) -> None:
    try:
        with suppress(TimeoutExpired):
            process.wait(_EXIT_S)
    finally:
        process.kill()
        process.wait()
