"""Record what crosses a connection between a server and a device process."""

import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from threading import Thread

from support.cluster import PATIENCE_S

__all__ = ["recorded"]


@contextmanager
def recorded(address: str) -> Iterator[tuple[str, bytearray, bytearray]]:
    """A proxy for one connection: its address, and all bytes to the server and from it."""
    sent = bytearray()
    received = bytearray()
    connections = list[socket.socket]()

    def pump(source: socket.socket, target: socket.socket, record: bytearray) -> None:
        with suppress(OSError):  # one of the ends is closed
            while data := source.recv(2**16):
                record.extend(data)
                target.sendall(data)
            target.shutdown(socket.SHUT_WR)

    def accept() -> None:
        client, _ = listener.accept()
        server = socket.create_connection(("127.0.0.1", int(address.rpartition(":")[2])))
        connections.extend([client, server])
        for ends in ((client, server, sent), (server, client, received)):
            threads.append(Thread(target=pump, args=ends))
            threads[-1].start()

    with ExitStack() as stack:
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        listener.settimeout(PATIENCE_S)
        threads = [Thread(target=accept)]
        threads[0].start()
        yield f"127.0.0.1:{listener.getsockname()[1]}", sent, received
        for thread in threads:
            thread.join()
        for connection in connections:
            connection.close()
