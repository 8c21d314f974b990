"""Notify devices that were disconnected when the run ended; otherwise they would wait forever."""

import asyncio
from collections.abc import Collection
from contextlib import suppress
from typing import Any

import grpc
import grpc.aio

from comlad.errors import MessageError
from comlad.experiment import Prepared
from comlad.v1 import training_pb2 as pb
from comlad.wire import MAX_JOIN_BYTES, encode_finished, parse_join, parse_request
from comlad_server._events import Observer
from comlad_server._limits import CallLimit, PerPeerLock
from comlad_server._peers import Peers, abort
from comlad_server._tls import device_identity

_JOIN_TIMEOUT_S = 20.0


class LateDevices:
    """The devices that do not know yet that the run is over."""

    def __init__(self, observe: Observer) -> None:
        self.finished: bytes | None = None  # the answer to a Join, once the run is over
        self._observe = observe
        self._devices: set[int] = set()
        self._all_told, self._stopped = asyncio.Event(), asyncio.Event()

    def expect(self, devices: Collection[int], finished: bytes) -> None:
        """Record the Finished message and the devices that missed it."""
        self.finished, self._devices = finished, set(devices)

    def answer_on(
        self, server: grpc.aio.Server, prepared: Prepared, peers: Peers, rounds: int
    ) -> None:
        """Answer every Join with Finished, on a server that was restarted after its run ended."""
        count, calls, lock = prepared.experiment.devices.count, CallLimit(), PerPeerLock()
        self.expect(range(count), finished := encode_finished(rounds))

        async def train(_: object, context: grpc.aio.ServicerContext[bytes, Any]) -> None:
            try:
                identity = device_identity(context)
                with peers.admitted(context, identity), calls.count(identity):
                    async with asyncio.timeout(_JOIN_TIMEOUT_S), lock.of(context.peer()):
                        data = await context.read()
                    if isinstance(data, bytes):
                        devices = parse_join(parse_request(data, MAX_JOIN_BYTES), count, identity)
                        await context.write(finished)
                        self.told(devices)
            except MessageError as error:
                await abort(context, error)
            except (TimeoutError, grpc.aio.BaseError):
                pass  # the peer is silent or gone

        name = pb.DESCRIPTOR.services_by_name["TrainingService"].full_name
        methods: dict[str, grpc.RpcMethodHandler[Any, Any]] = {
            "Train": grpc.stream_stream_rpc_method_handler(train)
        }
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(name, methods),))

    def told(self, devices: Collection[int]) -> None:
        if late := sorted(self._devices.intersection(devices)):
            self._observe({"event": "told", "devices": late})
            self._devices.difference_update(late)
        if not self._devices:
            self._all_told.set()

    def stop_for(self, reason: str) -> None:
        self._observe({"event": "stopping", "reason": reason})
        self.stop()

    def stop(self) -> None:
        """Make current and future calls of `wait` return."""
        self._stopped.set()
        self._all_told.set()

    async def wait(self, seconds: float | None) -> None:
        """Wait until all devices are notified or the time is up; if None, wait for `stop`."""
        if seconds is None:
            await self._stopped.wait()
        elif self._devices and seconds:
            late = sorted(self._devices)
            self._observe({"event": "staying", "devices": late, "seconds": seconds})
            with suppress(TimeoutError):
                await asyncio.wait_for(self._all_told.wait(), seconds)
