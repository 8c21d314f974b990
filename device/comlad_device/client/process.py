"""The state of a client that lasts as long as its process, even from one run to the next."""

import logging
import os
from collections.abc import Callable, Mapping

from comlad.algorithms.attacks import runs_program
from comlad.v1 import training_pb2 as pb
from comlad.wire.control import PROCESS_KEY_BYTES
from comlad.wire.welcome import Welcome
from comlad_device.client.options import ClientOptions
from comlad_device.connection.downloads import FinalModelRequest
from comlad_device.connection.pending_reply import PendingReply
from comlad_device.launcher.process import ScriptProcess
from comlad_device.storage.kept_states import KeptStates
from comlad_device.training.ahead_thread import TrainingAhead
from comlad_device.training.pacing import UtilizationMeter
from comlad_device.training.unused_updates import UnusedLog

logger = logging.getLogger(__name__)


class ProcessState:
    """The state that all attempts and streams of a client share.

    Args:
        options: The client's options.
        start_script: See `Client`.
        has_script: A script computes the updates, and therefore needs the final model.

    Attributes:
        key: A random secret, by which the server recognizes this process on a new stream.
        devices: The IDs in the options, or those of the latest Welcome.
        final: The request for the final model; None if this process does not need the model.
        run_id: The ID in the latest Welcome, if any. A resumed or extended run keeps its ID.
        utilization: Measures the computing time in that run.
        finished_run: The last run that these devices saw to its end.
    """

    def __init__(
        self,
        options: ClientOptions,
        start_script: Callable[[Mapping[str, str]], ScriptProcess] | None,
        *,
        has_script: bool,
    ) -> None:
        self.options = options
        self.start_script = start_script
        self.key = os.urandom(PROCESS_KEY_BYTES)
        self.devices = options.devices
        self.final = options.final
        if has_script and self.final is None:
            self.final = FinalModelRequest()

        self.states = KeptStates(options.state, may_defer=options.defers_saving)
        self.pending = PendingReply()
        self.ahead = TrainingAhead()
        self.unused = UnusedLog()
        self.run_id: str | None = None
        self.utilization = UtilizationMeter()
        self.finished_run: pb.FinishedRun | None = None

    def reload_attack(self) -> None:
        """Read the attack's files again, if the options allow it; raises ConfigError on a fault."""
        if self.options.reload_attack is not None:
            self.close_attack()
            self.options = self.options.reload_attack()

    def close_attack(self) -> None:
        """End the attack's programs, so that the next run starts new ones."""
        if runs_program(self.options.attack):
            self.options.attack.close()

    def begin_run(self, welcome: Welcome) -> None:
        """Switch to a run with a new ID, which must not use anything from an earlier run."""
        self.run_id = welcome.run_id
        self.utilization = UtilizationMeter()
        logger.info("the server runs %r, with the id %s", welcome.run_name[:100], welcome.run_id)
        if self.final is not None:
            self.final.check_run(welcome.run_id)
            self.final.reset()
        self.states.begin_run(welcome)
        self.pending.begin_run()
