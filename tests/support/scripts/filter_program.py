"""A program for the attack `filter`, whose first argument selects how it behaves or fails.

It uses only the standard library, so that it starts quickly. A second argument names a file, to
which the program appends its process ID.
"""

import os
import signal
import struct
import sys
from array import array

HEADER = struct.Struct("<4I")


def filter_command(mode: str, *arguments: object) -> list[str]:
    return [sys.executable, "-I", "-S", __file__, mode, *map(str, arguments)]


def filter_table(mode: str = "flip", *arguments: object, **keys: object) -> dict[str, object]:
    """The [attack] table that runs this program. Its default timeout suits a loaded machine."""
    return {"kind": "filter", "command": filter_command(mode, *arguments), "timeout_s": 60, **keys}


def main(mode: str, pid_file: str = os.devnull) -> None:
    with open(pid_file, "a", encoding="utf-8") as file:  # pathlib is slow to import
        print(os.getpid(), file=file)
    if mode == "starts a daemon" and os.fork() == 0:
        os.setsid()
        os.close(sys.stdout.fileno())
        main("never reads", pid_file)
    if mode == "never reads":
        signal.pause()

    requests = 0
    while header := sys.stdin.buffer.read(HEADER.size):
        requests += 1
        if mode == "streams":
            _stream(header)
        else:
            _write(_reply(mode, header, requests))
        if mode == "answers once":
            return
    if mode == "ignores the end":
        signal.pause()


def _stream(header: bytes) -> None:
    """Reply before the request has been read completely."""
    _, _, length, _ = HEADER.unpack(header)
    _write(header)
    for start in range(0, length, 512):
        block = _read_vector(min(512, length - start))
        _write(_encode([-2 * value for value in block]))


def _reply(mode: str, header: bytes, requests: int) -> bytes:
    round, device, length, statistics = HEADER.unpack(header)
    honest, *others = [_read_vector(length) for _ in range(3 if statistics else 1)]
    flipped = [-2 * value for value in honest]

    if mode == "fails":
        sys.exit(7)
    if mode == "is killed":
        os.kill(os.getpid(), signal.SIGKILL)
    if mode == "closes its output":
        os.close(sys.stdout.fileno())
        signal.pause()
    if mode == "alie":
        return header + _encode([mean - 1.5 * std for mean, std in zip(*others, strict=True)])

    replies = {
        "shows the header": header + _encode([round, device, length, statistics, requests]),
        "counts": header + _encode([-requests * value for value in honest]),
        "stalls": b"",
        "too long": header + _encode([*flipped, 0.0]),
        "float32": header + array("f", flipped).tobytes(),
        "prints": b"hello\n",
    }
    return replies.get(mode, header + _encode(flipped))


def _read_vector(length: int) -> list[float]:
    return array("d", sys.stdin.buffer.read(8 * length)).tolist()


def _encode(values: list[float]) -> bytes:
    return array("d", values).tobytes()


def _write(data: bytes) -> None:
    sys.stdout.buffer.write(data)
    sys.stdout.buffer.flush()


if __name__ == "__main__":
    main(*sys.argv[1:])
