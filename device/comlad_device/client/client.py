"""The client of a device process: opens one stream after another until the run is over."""

import logging
from collections.abc import Callable, Mapping
from contextlib import ExitStack

import grpc
import grpc.aio

from comlad.errors import ConfigError, MessageError
from comlad.rounds.stages.failure import Failure
from comlad.v1 import training_pb2 as pb
from comlad.wire.control import encode_failure_report
from comlad_device.client.attempt import Attempt, ChangedAttackError, ChangedScriptError
from comlad_device.client.options import ClientOptions
from comlad_device.client.process import ProcessState
from comlad_device.client.stream import Stream
from comlad_device.connection.reconnect import (
    Connector,
    NoServerError,
    ServerRefusedError,
    is_transient,
)
from comlad_device.connection.round_decoder import ModelMismatchError
from comlad_device.connection.rpc import TrainStream
from comlad_device.launcher.process import ScriptProcess

logger = logging.getLogger(__name__)

# A process that already has the final model tries for this long to reach the server again, to
# confirm that it has received the model.
_CONFIRM_TIMEOUT_S = 30.0


class Client:
    """Computes and sends the replies of the devices in one process until the run ends.

    Args:
        options: The choices of the devices' operator.
        script: A running training script, which computes the updates and receives the final model.
        start_script: Ends the script, if any, and returns a fresh one with the given environment
            variables. It is called when a run needs a script, and when the script is outdated.
            None if this process cannot start one.

    Attributes:
        process: The options, and the state that lasts from one run to the next.
    """

    def __init__(
        self,
        options: ClientOptions,
        *,
        script: ScriptProcess | None = None,
        start_script: Callable[[Mapping[str, str]], ScriptProcess] | None = None,
    ) -> None:
        has_script = script is not None or start_script is not None
        self.process = ProcessState(options, start_script, has_script=has_script)
        self._attempt = Attempt(self.process, script)

    async def run(self) -> int:
        """Train until the run is over, reconnecting as needed, and return its number of rounds.

        Raises:
            NoServerError: The server was unreachable for `connect_timeout_s`.
            ServerRefusedError: The server refused the devices, or sent an invalid message.
            ConfigError: The keys or the state files are unusable, or the run conflicts with this
                client's options.
        """
        process = self.process
        with ExitStack() as stack:
            stack.callback(process.states.close)
            stack.callback(process.unused.flush)
            try:
                rounds = await self._train_until_over()
                await process.ahead.take()  # the run may have stopped early
            except NoServerError:
                if process.final is None or process.final.rounds is None:
                    raise
                logger.info("received the final model, but could not confirm it")
                rounds = process.final.rounds
            finally:
                await process.pending.discard()  # its computation uses the state files
                process.ahead.cancel()

            if not self.has_joined:
                return rounds
            assert process.run_id is not None
            process.finished_run = pb.FinishedRun(run_id=process.run_id, rounds=rounds)
            may_continue = self._attempt.script is not None or process.options.keeps_running
            process.states.release(may_continue=may_continue)
        return rounds

    @property
    def has_joined(self) -> bool:
        """True if a server has admitted the devices during the current attempt."""
        return self._attempt.run is not None

    def begin_next_attempt(self) -> None:
        """Prepare another call of `run`, which starts a fresh script and reads the data again."""
        self._attempt = Attempt(self.process)
        if self.process.final is not None:
            self.process.final.reset()

    def check_saved(self) -> None:
        """Raise ConfigError if the run has ended before the requested models could be saved."""
        if self.process.final is not None:
            self.process.final.check_saved()

    async def deliver_last_reply(self) -> None:
        """Let the server receive the reply that the script sent just before it left the run."""
        script = self._attempt.script
        if script is not None and (script.has_answered or self.process.ahead.is_expected):
            await self.process.ahead.wait_until_taken(is_wanted=lambda: script.has_answered)
            await self.process.pending.flush()

    def report_failure(self, failure: Failure) -> None:
        """Tell the server why the script has ended. This blocks, and may run in any thread."""
        request = encode_failure_report(self.process.devices, self.process.key, failure)
        connector = self.process.options.create_connector()
        try:
            connector.call_once("ReportFailure", request)
        except (ConfigError, NoServerError) as error:
            logger.info("could not tell the server that the script has failed: %s", error)

    async def _train_until_over(self) -> int:
        connector = self.process.options.create_connector()
        was_replaced = False
        while True:
            async with connector.connected(self._is_downloading) as channel:
                try:
                    async with TrainStream(channel) as call:
                        return await Stream(call, connector, self._attempt).train()
                except grpc.aio.AioRpcError as error:
                    if error.code() == grpc.StatusCode.ABORTED and not was_replaced:
                        # A different process has taken the devices. To the server, that looks like
                        # a restart until this process joins again, and thus shows that it is alive.
                        was_replaced = True
                        connector.failed(str(error.details()))
                    else:
                        self._handle_rpc_error(error, connector)
                except (ChangedScriptError, ModelMismatchError) as error:
                    connector.failed(str(error), kind=type(error))
                except ChangedAttackError as error:
                    logger.info("%s; joining again", error)
                except MessageError as error:
                    raise ServerRefusedError(f"invalid message: {error}") from error

    def _is_downloading(self) -> bool:
        """Return True if only a part of a round, a dataset or the final model has arrived."""
        admission = self._attempt.admission
        if admission is not None and admission.decoder.incomplete is not None:
            return True
        final = self.process.final
        if final is not None and final.is_downloading:
            return True
        return self.process.options.datasets.is_downloading

    def _handle_rpc_error(self, error: grpc.aio.AioRpcError, connector: Connector) -> None:
        """Prepare to reconnect, or raise ServerRefusedError if retrying cannot help."""
        # The server may still hold this process's own stream from before an outage. A refusal
        # because the devices are taken is therefore worth retrying.
        is_occupied = error.code() == grpc.StatusCode.ALREADY_EXISTS
        if not is_transient(error) and not is_occupied:
            raise ServerRefusedError(f"{error.code().name}: {error.details()}") from error

        final = self.process.final
        if final is not None and final.rounds is not None:
            connector.limit_wait(_CONFIRM_TIMEOUT_S)

        reason = str(error.details())
        if is_occupied:
            reason += " (stop the other process, or wait if its host is down)"
        connector.failed(reason, kind=error.code())
