"""A device that uses only the .proto files, without importing comlad.

As a program it is an attacker for `[attack] command`: it takes the server's address and its device
id from the environment, and replies with nearly the largest float32 in every coordinate.
"""

import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from queue import SimpleQueue
from typing import Any

import grpc
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

PROTO = Path(__file__).parents[3] / "proto"


@cache
def messages() -> dict[str, Any]:
    """The message classes of the .proto files, by full name, compiled when first used."""
    with tempfile.TemporaryDirectory() as directory:
        target = Path(directory, "descriptors")
        sources = sorted(str(path) for path in PROTO.rglob("*.proto"))
        subprocess.run(
            [
                *(sys.executable, "-m", "grpc_tools.protoc", f"--proto_path={PROTO}"),
                *(f"--descriptor_set_out={target}", "--include_imports", *sources),
            ],
            check=True,
        )
        files = descriptor_pb2.FileDescriptorSet.FromString(target.read_bytes())
    pool = descriptor_pool.DescriptorPool()
    for file in files.file:
        pool.Add(file)
    return message_factory.GetMessageClassesForFiles([file.name for file in files.file], pool)


def request(**event: Any) -> Any:
    """A TrainRequest."""
    return messages()["comlad.v1.TrainRequest"](**event)


def join(ids: list[int]) -> Any:
    """A TrainRequest with a Join."""
    return request(join={"device_ids": ids, "protocol": 6})


def open_channel(address: str, keys: Path | None = None) -> grpc.Channel:
    """A new connection to a server."""
    options = [("grpc.use_local_subchannel_pool", 1)]
    if keys is None:
        return grpc.insecure_channel(address, options)
    ca, key, certificate = ((keys / f"{name}.pem").read_bytes() for name in ("ca", "key", "cert"))
    credentials = grpc.ssl_channel_credentials(ca, key, certificate)
    name = ("grpc.ssl_target_name_override", "comlad-server")
    return grpc.secure_channel(address, credentials, [*options, name])


class Stranger:
    """A Train stream whose messages a test sends and reads one by one.

    Args:
        address: HOST:PORT of the server.
        ids: The devices to join as; None if the test sends Join itself.
        keys: The directory with the device's keys, for TLS.
    """

    def __init__(self, address: str, ids: list[int] | None = None, keys: Path | None = None):
        self._outgoing: SimpleQueue[bytes | None] = SimpleQueue()
        self.channel = open_channel(address, keys)
        train: Any = self.channel.stream_stream("/comlad.v1.TrainingService/Train")
        self.call = train(self._sent(), wait_for_ready=True, timeout=120)
        if ids is not None:
            self.send(join(ids))
            self.welcome = self.read().welcome
            self.send(request(ready={}))

    def send(self, message: Any) -> None:
        """Send a message, or any bytes."""
        data = message if isinstance(message, bytes) else message.SerializeToString()
        self._outgoing.put(data)

    def read(self) -> Any:
        """The server's next message."""
        return messages()["comlad.v1.TrainResponse"].FromString(next(self.call))

    def read_round(self) -> Any:
        """The next Round; rejections of late replies are skipped."""
        while (response := self.read()).WhichOneof("event") != "round":
            assert response.WhichOneof("event") == "rejection", response
        return response.round

    def fetch_dataset(self, sha256: bytes, token: bytes | None = None, offset: int = 0) -> bytes:
        """Fetch a dataset on the connection of the stream, by default with its token."""
        token = self.welcome.token if token is None else token
        fetch: Any = self.channel.unary_stream("/comlad.v1.TrainingService/FetchDataset")
        asked = messages()["comlad.v1.FetchDatasetRequest"](
            sha256=sha256, token=token, offset=offset
        )
        response = messages()["comlad.v1.FetchDatasetResponse"]
        call = fetch(asked.SerializeToString(), timeout=120)
        return b"".join(response.FromString(data).chunk for data in call)

    def end(self) -> None:
        """End the stream after the queued messages."""
        self._outgoing.put(None)

    def close(self) -> None:
        self._outgoing.put(None)
        self.call.cancel()
        self.channel.close()

    def __enter__(self) -> Stranger:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _sent(self) -> Iterator[bytes]:
        while (data := self._outgoing.get()) is not None:
            yield data


def _attack() -> None:
    import struct

    with Stranger(os.environ["COMLAD_SERVER"], [int(os.environ["COMLAD_DEVICE"])]) as device:
        values = struct.pack("<f", 3.4e38) * device.welcome.dimension
        while (response := device.read()).WhichOneof("event") != "finished":
            if response.WhichOneof("event") == "round":
                asked = response.round
                part = {"slot": 0, "values": values}
                reply = {"round": asked.round, "plan_id": asked.plan_id, "parts": [part]}
                device.send(request(reply=reply))


if __name__ == "__main__":
    _attack()
