"""A server and its devices in one thread of this process, connected over loopback.

This is the fast way to test the protocol. Tests of signals, memory and command lines need real
processes, which `cluster` starts.
"""

import asyncio
from collections.abc import Coroutine, Iterable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from queue import SimpleQueue
from threading import Thread
from typing import Any

from comlad.errors import RoundError
from comlad.experiment.attack_settings import attack_claim
from comlad.experiment.experiment import ExternalAttack
from comlad.experiment.secrets import secrets_of
from comlad.experiment.toml_tables import code_directories, read_experiment
from comlad.rounds.roles import process_groups
from comlad.system.programs import new_event_loop
from comlad.system.tls import PeerIdentity, read_keys
from comlad_device.client.client import Client
from comlad_device.client.options import ClientOptions
from comlad_device.client.participation import join_one_run
from comlad_device.launcher.launcher import ScriptLauncher
from comlad_server.monitoring.advice.before import before_run
from comlad_server.options import ServerOptions
from comlad_server.records.events.base import Event
from comlad_server.records.events.startup import ServerListening
from comlad_server.records.events.training import RoundRecorded
from comlad_server.records.round_record import RoundRecord
from comlad_server.server import serve
from comlad_server.setup.prepare import prepare
from comlad_server.setup.prepared import PreparedRun
from support.cluster import LONG_PATIENCE_S, PATIENCE_S, summary_in, wait_until
from support.expected_errors import raises

__all__ = ["LoopbackServer", "loopback_server", "run_on_loopback"]


class LoopbackServer:
    """A server that trains an experiment with the devices that connect.

    Args:
        prepared: The experiment.
        out: Directory of the results.
        loop: Runs the server and its devices.
        resume: Whether to continue the run in `out` from its last checkpoint.
        listen: HOST:PORT.
        keys: Directory of the server's and the devices' TLS keys; None disables TLS.
        checkpoint_every: Rounds between two checkpoints; by default there is one at the end.
        others: Further fields of `ServerOptions`.
    """

    def __init__(
        self,
        prepared: PreparedRun,
        out: Path,
        loop: asyncio.AbstractEventLoop,
        *,
        resume: bool = False,
        listen: str = "127.0.0.1:0",
        keys: Path | None = None,
        checkpoint_every: int = 10**6,
        **others: Any,
    ) -> None:
        self.out = out
        self.events: list[Event] = []
        self._prepared = prepared
        self._loop = loop
        self._keys = keys
        self._addresses: SimpleQueue[str] = SimpleQueue()
        self._stop = loop.create_future()
        options = ServerOptions(
            listen, out, checkpoint_every=checkpoint_every, resume=resume, keys=keys, **others
        )
        notices = before_run(prepared)
        self._run = self._start(serve(prepared, options, self._observe, self._stop, notices))
        self._run.add_done_callback(lambda _: self._addresses.put(""))  # if it cannot listen
        self.address = self._addresses.get(timeout=PATIENCE_S)

    def finish(self) -> dict[str, Any]:
        """Wait until the run is over, and return its summary.

        Raises:
            RoundError: The run failed.
        """
        self._run.result(LONG_PATIENCE_S)
        return self.summary()

    def stop(self) -> dict[str, Any]:
        """Stop a run before its last round, and return its summary."""
        self._loop.call_soon_threadsafe(self._stop.set_result, "stopped")
        with raises("stopped", error=RoundError):
            self._run.result(PATIENCE_S)
        return self.summary()

    def summary(self) -> dict[str, Any]:
        """The contents of summary.json."""
        return summary_in(self.out)

    def rounds(self) -> list[RoundRecord]:
        """The records of the rounds that this server has closed."""
        return [event.record for event in self.events if isinstance(event, RoundRecorded)]

    def count(self, event: str) -> int:
        """Number of events of a kind so far."""
        return sum(each.name() == event for each in self.events)

    def wait_for_rounds(self, count: int) -> None:
        """Wait until `count` more rounds have closed."""
        goal = self.count("round") + count
        wait_until(lambda: self.count("round") >= goal, f"{count} more rounds")

    def wait_for_reply(self, device: int) -> None:
        """Wait until a round closes that has accepted a reply of the device."""
        start = len(self.rounds())

        def has_replied() -> bool:
            return any(
                device in each.accepted(self._prepared.experiment.devices.count)
                for each in (record.participation for record in self.rounds()[start:])
            )

        wait_until(has_replied, f"a reply of device {device}")

    def connect(
        self,
        group: Iterable[int],
        keys: Path | None = None,
        address: str = "",
        script: Sequence[str] = (),
    ) -> Future[int]:
        """Start a client, which returns the round count. Its keys, route or script may differ."""
        options = self._client_options(tuple(group), keys or self._keys)
        options = replace(options, server=address or self.address)
        command = script or self._prepared.experiment.devices.command
        if command is None:
            return self.run(Client(options))
        return self._start(_run_with_script(options, command))

    def run(self, client: Client) -> Future[int]:
        """Start a client with custom settings."""
        return self._start(client.run())

    @contextmanager
    def devices(self, *groups: Iterable[int]) -> Iterator[None]:
        """Device clients, one for each group of ids; they disconnect when the block ends.

        A client runs the experiment's attack if the first device of its group is Byzantine.
        """
        clients = [self.connect(group) for group in groups]
        try:
            yield
        finally:
            for client in clients:
                if not client.cancel():
                    client.result()

    def _start(self, coroutine: Coroutine[Any, Any, Any]) -> Future[Any]:
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop)

    def _observe(self, event: Event) -> None:
        self.events.append(event)
        if isinstance(event, ServerListening):
            self._addresses.put(event.address)

    def _client_options(self, group: tuple[int, ...], keys: Path | None) -> ClientOptions:
        experiment = self._prepared.experiment
        code = tuple(code_directories(experiment))
        if keys is not None and group:
            keys = read_keys(keys, PeerIdentity.of_devices(group)).directory
        options = ClientOptions(self.address, group, keys=keys, code=code)
        _, byzantine = process_groups(experiment.devices, experiment.seed, per_process=1)
        if group[:1] in byzantine:
            assert experiment.attack is not None
            assert not isinstance(experiment.attack, ExternalAttack)
            options = replace(
                options,
                attack=experiment.attack,
                attack_options=experiment.attack_options,
                attack_claim=attack_claim(experiment.attack, experiment.attack_options, experiment),
                secrets=secrets_of(experiment),
            )
        return options


async def _run_with_script(options: ClientOptions, command: Sequence[str]) -> Any:
    """Take part in a run with a training script. Unlike a plain client, it returns no count."""
    scripts = ScriptLauncher(command)
    try:
        await asyncio.to_thread(scripts.start)
        client = Client(options, script=scripts.current, start_script=scripts.start)
        return await join_one_run(client, scripts)
    finally:
        await asyncio.to_thread(scripts.stop, "the test has ended")


@contextmanager
def loopback_server(
    experiment: dict[str, Any] | PreparedRun, directory: Path, **options: Any
) -> Iterator[LoopbackServer]:
    """A server for an experiment, which is stopped when the block ends."""
    with _event_loop() as loop:
        if not isinstance(experiment, PreparedRun):
            experiment = prepare(read_experiment(experiment))
        yield LoopbackServer(experiment, directory / "out", loop, **options)


def run_on_loopback(prepared: PreparedRun, out: Path, per_process: int = 1) -> dict[str, Any]:
    """Run an experiment with a client for each group of devices, and return its summary."""
    experiment = prepared.experiment
    honest, byzantine = process_groups(experiment.devices, experiment.seed, per_process)
    with _event_loop() as loop:
        server = LoopbackServer(prepared, out, loop)
        with server.devices(*honest, *byzantine):
            return server.finish()


@contextmanager
def _event_loop() -> Iterator[asyncio.AbstractEventLoop]:
    """An event loop in a thread; its tasks are cancelled when the block ends."""
    loops: SimpleQueue[asyncio.AbstractEventLoop] = SimpleQueue()
    end = asyncio.Event()

    def run() -> None:
        # On Windows, a loop that the main thread creates takes over the signals' wakeup descriptor.
        with asyncio.Runner(loop_factory=new_event_loop) as runner:
            loops.put(runner.get_loop())
            runner.run(end.wait())

    thread = Thread(target=run)
    thread.start()
    loop = loops.get(timeout=PATIENCE_S)
    try:
        yield loop
    finally:
        loop.call_soon_threadsafe(end.set)
        thread.join()
