"""An HTTP/2 client that can send any bytes, for attacks that no library allows."""

import itertools
import socket
import struct

__all__ = ["PREFACE", "Connection", "framed"]

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
# Kinds of frames and flags of RFC 9113, section 6.
_DATA = 0
_HEADERS = 1
_RST_STREAM = 3
_SETTINGS = 4
_PING = 6
_GOAWAY = 7
_WINDOW_UPDATE = 8
_END_STREAM = 1
_ACK = 1
_END_HEADERS = 4
_INITIAL_WINDOW_SIZE = 4  # a setting
_FIRST_WINDOW = 2**16 - 1
_LARGEST_WINDOW = 2**31 - 1
_LARGEST_FRAME = 2**14
_CANCEL = 8


def framed(message: bytes) -> bytes:
    """A message with the prefix that gRPC gives it."""
    return struct.pack(">BI", 0, len(message)) + message


class Connection:
    """A connection to a gRPC server, with the largest flow-control windows for the server.

    Args:
        address: HOST:PORT.
        receive_buffer: Size of the kernel's receive buffer in bytes (default: the kernel's).
        patience_s: Seconds without progress after which an operation raises TimeoutError.
    """

    def __init__(
        self, address: str, receive_buffer: int | None = None, patience_s: float = 30.0
    ) -> None:
        host, _, port = address.rpartition(":")
        self._socket = socket.socket()
        if receive_buffer is not None:
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, receive_buffer)
        self._socket.settimeout(patience_s)
        self._socket.connect((host, int(port)))
        self._numbers = itertools.count(1, 2)
        self._received = bytearray()
        self._messages: dict[int, bytearray] = {}
        self._initial_window = _FIRST_WINDOW
        self._pings_answered = 0
        # Bytes that may be sent on each open stream, and for 0 on the whole connection.
        self._windows = {0: _FIRST_WINDOW}
        settings = struct.pack(">HI", _INITIAL_WINDOW_SIZE, _LARGEST_WINDOW)
        more = struct.pack(">I", _LARGEST_WINDOW - _FIRST_WINDOW)
        self.send(PREFACE + _frame(_SETTINGS, 0, 0, settings) + _frame(_WINDOW_UPDATE, 0, 0, more))

    def send(self, data: bytes) -> None:
        """Send bytes as they are."""
        self._socket.sendall(data)

    def call(self, path: str) -> int:
        """Start a call; its stream id."""
        stream = next(self._numbers)
        self._windows[stream] = self._initial_window
        self.send(_request(stream, path))
        return stream

    def calls_reset(self, path: str, count: int) -> bytes:
        """The frames of calls that are reset at once."""
        reset = struct.pack(">I", _CANCEL)
        return b"".join(
            _request(stream, path) + _frame(_RST_STREAM, 0, stream, reset)
            for stream in itertools.islice(self._numbers, count)
        )

    def pings(self, count: int) -> bytes:
        """The frames of pings."""
        return _frame(_PING, 0, 0, bytes(8)) * count

    def wait_until_read(self) -> None:
        """Wait until the server has read all frames that were sent."""
        answered = self._pings_answered
        self.send(self.pings(1))
        while self._pings_answered == answered:
            self.read()

    def write(self, stream: int, data: bytes) -> None:
        """Send bytes on a stream, as flow control allows.

        Raises:
            ConnectionError: The stream or the connection has ended.
        """
        for start in range(0, len(data), _LARGEST_FRAME):
            piece = data[start : start + _LARGEST_FRAME]
            while self.is_open(stream) and self._window(stream) < len(piece):
                self.read()
            if not self.is_open(stream):
                raise ConnectionResetError("the stream has ended")
            self._windows[0] -= len(piece)
            self._windows[stream] -= len(piece)
            self.send(_frame(_DATA, 0, stream, piece))

    def end(self, stream: int) -> None:
        """End our side of a stream."""
        self.send(_frame(_DATA, _END_STREAM, stream, b""))

    def is_open(self, stream: int) -> bool:
        """Whether no end of the stream has been read."""
        return stream in self._windows

    def message(self, stream: int) -> bytes:
        """The next message of a stream."""
        data = self._messages.setdefault(stream, bytearray())
        while len(data) < 5 or len(data) < 5 + int.from_bytes(data[1:5], "big"):
            if not self.is_open(stream):
                raise ConnectionResetError("the stream has ended")
            self.read()
        size = 5 + int.from_bytes(data[1:5], "big")
        message = bytes(data[5:size])
        del data[:size]
        return message

    def read(self) -> None:
        """Read one frame; data is kept only for streams that `message` was called for.

        Raises:
            ConnectionError: The connection has ended.
        """
        head = self._read_bytes(9)
        kind, flags, stream = struct.unpack(">BBI", head[3:])
        payload = self._read_bytes(int.from_bytes(head[:3], "big"))
        match kind:
            case 0 if stream in self._messages:
                self._messages[stream] += payload
            case 4 if not flags & _ACK:
                self._apply_settings(payload)
            case 6 if not flags & _ACK:
                self.send(_frame(_PING, _ACK, 0, payload))
            case 6:
                self._pings_answered += 1
            case 7:
                raise ConnectionResetError(f"GOAWAY: {payload[8:]!r}")
            case 8 if stream in self._windows:
                self._windows[stream] += int.from_bytes(payload, "big")
        if kind == _RST_STREAM or (kind in (_DATA, _HEADERS) and flags & _END_STREAM):
            self._windows.pop(stream, None)

    def close(self) -> None:
        self._socket.close()

    def __enter__(self) -> Connection:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _window(self, stream: int) -> int:
        return min(self._windows[0], self._windows[stream])

    def _apply_settings(self, settings: bytes) -> None:
        for name, value in struct.iter_unpack(">HI", settings):
            if name == _INITIAL_WINDOW_SIZE:
                for stream in self._windows.keys() - {0}:
                    self._windows[stream] += value - self._initial_window
                self._initial_window = value
        self.send(_frame(_SETTINGS, _ACK, 0, b""))

    def _read_bytes(self, count: int) -> bytes:
        while len(self._received) < count:
            if not (data := self._socket.recv(2**16)):
                raise ConnectionResetError("the server has closed the connection")
            self._received += data
        data = bytes(self._received[:count])
        del self._received[:count]
        return data


def _frame(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    return len(payload).to_bytes(3, "big") + struct.pack(">BBI", kind, flags, stream) + payload


def _request(stream: int, path: str) -> bytes:
    """The HEADERS frame of a call, uncompressed (RFC 7541, section 6.2.2)."""
    fields = {
        ":method": "POST",
        ":scheme": "http",
        ":path": path,
        ":authority": "comlad-server",
        "te": "trailers",
        "content-type": "application/grpc",
    }
    block = b"".join(
        b"\0" + bytes([len(name)]) + name.encode() + bytes([len(value)]) + value.encode()
        for name, value in fields.items()
    )
    return _frame(_HEADERS, _END_HEADERS, stream, block)
