"""Serve a run that had already finished when the server started with --resume."""

from collections.abc import Sequence
from pathlib import Path

from comlad.problems.model_files import BEST
from comlad.system.tcp import CongestionControl
from comlad.wire.control import encode_finished
from comlad_server.coordinator import inputs
from comlad_server.network.connections.assembly import Connections
from comlad_server.network.security.admission import Peers
from comlad_server.network.socket_counters.traffic_counter import TrafficCounter
from comlad_server.records.checkpoint_format import last_accepted_in
from comlad_server.records.events.base import Observer
from comlad_server.records.events.shutdown import RunFinished, VerdictReached
from comlad_server.records.events.startup import RunAlreadyFinished
from comlad_server.records.events.training import WarningIssued
from comlad_server.records.findings import standing_bans
from comlad_server.records.notices import RunNotices
from comlad_server.records.summary import Summary
from comlad_server.setup.prepared import PreparedRun
from comlad_server.storage.audit_files import read_findings
from comlad_server.storage.checkpoints import ServerTotals
from comlad_server.storage.result_files import read_saved_model
from comlad_server.storage.run_file import RunInfo
from comlad_server.training.session import Session


class FinishedRunResponder:
    """Sends only the final model and Finished to the devices, and changes no results.

    It has the same attributes as a `TrainingRun`.
    """

    def __init__(
        self, prepared: PreparedRun, out: Path, summary: Summary, observe: Observer, peers: Peers
    ) -> None:
        self._out = out
        self._summary = summary
        self._observe = observe
        devices = prepared.experiment.devices
        notices = RunNotices(lambda notice: observe(WarningIssued(notice)))
        parts = Connections(
            Session(prepared),
            traffic=TrafficCounter(devices.count),
            join_log=None,
            observe=observe,
        )
        self.connections = parts

        for ban in standing_bans(read_findings(out)):
            parts.coordinator.handle(inputs.Banned(ban.device, ban.description, ban.round))
        rounds = summary.rounds
        best_rounds = None if summary.best is None else summary.best.rounds
        parts.unnotified.expect(devices.members, encode_finished(rounds, best_rounds))
        parts.dispatcher.end_rounds()
        parts.traffic.close()  # the summary is final

        final = read_saved_model(out, rounds) if summary.stopped is None else None
        best = None if best_rounds is None else read_saved_model(out / BEST, best_rounds)
        if final is not None:  # otherwise, devices are only told that the run is over
            parts.final.publish(prepared, final, best, last_accepted_in(out, rounds))

        self.service = parts.create_service(
            prepared,
            run_id=RunInfo.of_summary(summary).id,
            peers=peers,
            hooks=(),
            congestion=CongestionControl(),
            totals=ServerTotals(),
            notices=notices,
        )

    def announce(self, restored: Sequence[str]) -> None:
        """Report the outcome of the run again, and the result of `restore_models`."""
        self._observe(RunAlreadyFinished(directory=str(self._out), restored=tuple(restored)))
        self._observe(VerdictReached.of(self._summary))
        self._observe(RunFinished(directory=str(self._out)))

    def stop(self, reason: str) -> None:
        """Stop waiting for devices."""
        self.connections.stop(reason)
