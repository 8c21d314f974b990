"""The agent: run the device processes of one host until the launcher's connection ends.

The agent's stdout carries its replies, and its stderr is the host's log.

If its input closes, the agent stops its processes and deletes the keys. In every other case, such
as a signal or a silent launcher, it simply dies, and its watchdog cleans up. An alarm measures the
silence, so it works even if the agent is blocked on its output.
"""

import asyncio
import os
import signal
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from threading import Thread

import msgspec

from comlad.system.files import state_home
from comlad.system.watchdog import end_marked_processes, watchdog
from comlad_deploy import _subprocesses
from comlad_deploy.agent import _checks, _keys
from comlad_deploy.agent.bootstrap import REPLY_PREFIX, mark_as_used
from comlad_deploy.agent.messages import (
    FILES,
    RUN_DIRECTORY,
    SERVER_HOST,
    STATE_DIRECTORY,
    Certify,
    Exited,
    Message,
    Prepare,
    Prepared,
    Probe,
    Probed,
    ProcessRequest,
    Ready,
    Request,
    Start,
)
from comlad_deploy.fork_server import RUN_MODULE, ForkServer
from comlad_deploy.launch import PROGRAM_MODULES
from comlad_device import SHARES_GROUP

_STDERR = 2
# Processes that have outlived their device or their agent get this long to exit.
_LEFTOVER_GRACE_S = 2.0


class Agent:
    """Handles the launcher's requests.

    Args:
        directory: The private directory of this run.
        marking: The environment variables that mark a process for the watchdog.
        fork_server: Starts comlad's own programs.
    """

    def __init__(
        self, directory: Path, marking: Mapping[str, str], fork_server: ForkServer
    ) -> None:
        self._directory = directory
        self._marking = marking
        self._fork_server = fork_server
        self._server_host = ""
        self._processes: list[_subprocesses.Process] = []
        self._tasks: list[asyncio.Task[None]] = []

    async def handle(self, request: Request) -> None:
        match request:
            case Prepare():
                _reply(await self._prepare(request))
            case Certify(ca=ca, certificates=certificates):
                _keys.save_certificates(self._directory, ca, certificates)
            case Probe(port=port, is_tunnel=is_tunnel, greeting=greeting):
                client_address = os.environ.get("SSH_CONNECTION", "").partition(" ")[0]
                host = "127.0.0.1" if is_tunnel else client_address
                self._server_host = f"[{host}]" if ":" in host else host
                _reply(Probed(is_reachable=self._probe(host, port, greeting)))
            case Start(processes=processes):
                for index, process in processes.items():
                    self._tasks.append(asyncio.create_task(self._run(index, process)))

    async def stop(self) -> None:
        await _subprocesses.stop(self._processes)

    def _probe(self, host: str, port: int, greeting: bytes) -> bool:
        if greeting:
            return _checks.is_reachable(host, port, greeting)
        return _checks.reaches_server(host, port, keys=self._directory / "keys/0")

    async def _prepare(self, request: Prepare) -> Prepared:
        # The agent of a lost connection may not have noticed the loss yet. Its devices would evict
        # the new ones, and keep their state directories locked.
        end_marked_processes(request.marker, _LEFTOVER_GRACE_S)
        os.environ[request.marker] = "1"
        self._fork_server.warm_up(("torch",) if "torch" in request.modules else ())

        if request.experiment is not None:
            (self._directory / "experiment.toml").write_text(request.experiment, "utf-8")
        import_error, versions = await _checks.import_modules(request.modules, self._marking)
        return Prepared(
            public_keys=_keys.create_keys(self._directory, request.process_count),
            import_error=import_error,
            versions=versions,
            missing_programs=_checks.missing_programs(request.programs),
            missing_data=_checks.missing_data(request.data),
        )

    async def _run(self, index: int, request: ProcessRequest) -> None:
        """Run a device process, and report its exit."""
        try:
            process = await self._start(request)
        except OSError as error:
            _reply(Exited(process=index, failure=f"cannot start {request.name}: {error}"))
            return

        self._processes.append(process)
        self._tasks.append(asyncio.create_task(_subprocesses.kill_orphans(process)))
        failure = await _subprocesses.wait_for_failure(
            process, name=request.name, program=request.program or "", has_script=request.has_script
        )
        _reply(Exited(process=index, failure=failure))

    async def _start(self, request: ProcessRequest) -> _subprocesses.Process:
        command = [self._filled_in(word) for word in request.command]
        if request.program is not None:
            command = [*RUN_MODULE, PROGRAM_MODULES[request.program], *command[1:]]

        variables = {name: self._filled_in(value) for name, value in request.variables.items()}
        if "PYTHONPATH" in variables:
            variables["PYTHONPATH"] += os.pathsep + os.environ["PYTHONPATH"]
        if request.has_script:  # as on one machine, since the thread count affects rounding
            variables["OMP_NUM_THREADS"] = os.environ.get("OMP_NUM_THREADS", "1")

        return await _subprocesses.start(
            command,
            stdout=_STDERR,
            cwd=None,
            variables={**variables, **self._marking, SHARES_GROUP: "1"},
            fork_server=self._fork_server if request.program else None,
            name=request.program or "",
        )

    def _filled_in(self, text: str) -> str:
        text = text.replace(RUN_DIRECTORY, str(self._directory))
        text = text.replace(STATE_DIRECTORY, str(state_home()))
        return text.replace(SERVER_HOST, self._server_host)


def main(silence_s: int, bundles: Sequence[Path]) -> None:
    """Serve the launcher. `bundles` has the experiment's files, comlad, and other packages."""
    files, comlad, *_ = bundles
    with suppress(OSError):  # sshd has then chosen a directory
        os.chdir(Path.home())
    _set_up_environment(comlad)
    with _new_agent(files) as agent:
        asyncio.run(_serve(agent, silence_s, bundles))


def _set_up_environment(comlad: Path) -> None:
    """Make "python" this interpreter for scripts, although a bare host has no such program."""
    os.environ["COMLAD_PYTHON"] = sys.executable
    search_path = [str(comlad / "bin"), os.path.dirname(sys.executable), *os.get_exec_path()]
    os.environ["PATH"] = os.pathsep.join(search_path)
    os.environ["PYTHONUNBUFFERED"] = "1"


@contextmanager
def _new_agent(files: Path) -> Iterator[Agent]:
    with ExitStack() as stack:
        directory = Path(stack.enter_context(TemporaryDirectory(prefix="comlad-")))
        marking = stack.enter_context(watchdog(scratch=str(directory)))
        (marker,) = marking
        stack.callback(end_marked_processes, marker, _LEFTOVER_GRACE_S)
        fork_server = stack.enter_context(closing(ForkServer(marking)))
        (directory / FILES).symlink_to(files)
        yield Agent(directory, marking, fork_server)


async def _serve(agent: Agent, silence_s: int, bundles: Sequence[Path]) -> None:
    loop = asyncio.get_running_loop()
    requests: asyncio.Queue[Request] = asyncio.Queue()

    async def handle_requests() -> None:
        while True:
            await agent.handle(await requests.get())

    def read_requests() -> None:
        # A daemon thread must not hold the lock of `sys.stdin` when the interpreter exits.
        with open(0, "rb", closefd=False) as lines:
            for line in lines:
                signal.alarm(silence_s)
                for bundle in bundles:  # a run may last longer than an unused bundle is kept
                    mark_as_used(bundle)
                if line.strip() and line.endswith(b"\n"):
                    request = msgspec.json.decode(line, type=Request)
                    loop.call_soon_threadsafe(requests.put_nowait, request)
        loop.call_soon_threadsafe(handler.cancel)

    handler = asyncio.create_task(handle_requests())
    Thread(target=read_requests, daemon=True).start()
    _reply(Ready())
    with suppress(asyncio.CancelledError):
        await handler
    await agent.stop()


def _reply(message: Message) -> None:
    with suppress(BrokenPipeError):  # the launcher has left, so the input is about to close too
        print(f"{REPLY_PREFIX}{msgspec.json.encode(message).decode()}", flush=True)


if __name__ == "__main__":
    main(silence_s=int(sys.argv[1]), bundles=[Path(path) for path in sys.argv[2:]])
