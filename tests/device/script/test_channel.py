"""The channel between a script and its device, with and without shared memory."""

import os
import socket
import sys
from collections.abc import Iterator
from contextlib import closing
from multiprocessing import Pipe
from typing import Any

import numpy as np
import pytest

from comlad.arrays.lazy import LazyVector
from comlad_device.script import channel
from comlad_device.script.channel import ScriptChannel

Ends = tuple[ScriptChannel, ScriptChannel]
on_linux = pytest.mark.skipif(sys.platform != "linux", reason="only Linux shares memory")


@pytest.fixture
def ends() -> Iterator[Ends]:
    first, second = Pipe()
    with closing(ScriptChannel(first)) as device, closing(ScriptChannel(second)) as script:
        yield device, script


@on_linux
def test_passes_the_shared_vector_without_a_copy(ends: Ends) -> None:
    device, script = ends
    device.share(3, "float32")
    assert device.shared is not None
    device.shared[:] = 1, 2, 3

    device.send("round", device.shared, np.array([7.0]))
    model, buffers = script.receive().vectors
    model -= 1
    script.send("reply", model)

    assert device.receive().vectors[0] is device.shared
    assert device.shared.tolist() == [0, 1, 2]
    assert buffers.tolist() == [7]


@on_linux
def test_stays_blocking_if_the_script_sets_a_default_timeout(ends: Ends) -> None:
    device, script = ends
    device.share(3, "float32")
    device.send("welcome")

    socket.setdefaulttimeout(60)
    try:
        script.receive()
    finally:
        socket.setdefaulttimeout(None)

    assert os.get_blocking(script._connection.fileno())


@pytest.mark.parametrize("length", [0, 2**64 - 1])
def test_shares_nothing_if_the_server_announces_an_impossible_size(ends: Ends, length: int) -> None:
    device, _ = ends

    device.share(length, "float32")

    assert device.shared is None


def test_copies_vectors_if_the_system_cannot_share_memory(ends: Ends, monkeypatch: Any) -> None:
    monkeypatch.setattr(channel, "create_file", lambda _: None)
    device, script = ends

    device.share(3, "float32")
    device.send("round", np.arange(3.0))

    assert script.receive().vectors[0].tolist() == [0, 1, 2]
    assert device.shared is None


def test_sends_a_lazy_vector_in_pieces(ends: Ends, monkeypatch: Any) -> None:
    monkeypatch.setattr(channel, "_PIECE_BYTES", 16)
    device, script = ends
    lengths = []

    def compute(block: slice) -> Any:
        lengths.append(block.stop - block.start)
        return np.arange(5.0)[block]

    script.send("snapshot", LazyVector(5, np.dtype(np.float64), compute))

    assert device.receive().vectors[0].tolist() == [0, 1, 2, 3, 4]
    assert lengths == [2, 2, 1]


def test_does_not_take_the_next_message_for_the_end_of_an_interrupted_vector(ends: Ends) -> None:
    device, script = ends

    def interrupt(_: slice) -> Any:
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        script.send("snapshot", LazyVector(1000, np.dtype(np.uint8), interrupt))
    script.send("error", reason="the script raised KeyboardInterrupt")

    with pytest.raises(EOFError, match="incomplete vector"):
        device.receive()
