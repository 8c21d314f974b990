"""Receive the reports of devices: their metrics, their lost bytes, and failures of scripts."""

from collections.abc import Sequence
from weakref import WeakKeyDictionary

from comlad.errors import MessageError, Status
from comlad.experiment import Experiment
from comlad.rounds.stages import Failure
from comlad.v1 import training_pb2 as pb
from comlad.wire import parse_failure, parse_join, parse_report
from comlad_server.connections._handshake import check_not_retired
from comlad_server.connections._refusals import Context, Refusals, call_bytes, protocol_error
from comlad_server.connections._stream import Stream
from comlad_server.connections.control import RunControl
from comlad_server.connections.device_claims import Claims
from comlad_server.connections.device_feedback import ScriptReports
from comlad_server.connections.dispatch import Dispatcher, is_same_key
from comlad_server.connections.ending import FinalModelSender, UnnotifiedDevices
from comlad_server.connections.stream_table import StreamTable
from comlad_server.coordinator import Coordinator, events
from comlad_server.ledger import Direction
from comlad_server.ledger.traffic_counter import TrafficCounter
from comlad_server.security.admission import Peers
from comlad_server.security.limits import CallLimit

# With its metadata, an honest report of retransmissions has about 100 bytes.
_MAX_REPORT_BYTES = 512


class ReportReceiver:
    """Receives the `Report` messages of streams: metrics of a round, or of the final model."""

    def __init__(
        self,
        *,
        claims: Claims,
        final: FinalModelSender,
        unnotified: UnnotifiedDevices,
        dispatcher: Dispatcher,
        traffic: TrafficCounter,
        call_limit: CallLimit,
        control: RunControl,
    ) -> None:
        self._claims = claims
        self._final = final
        self._unnotified = unnotified
        self._dispatcher = dispatcher
        self._traffic = traffic
        self._call_limit = call_limit
        self._control = control
        self._last_rounds = WeakKeyDictionary[Stream, int]()  # of each stream's last report

    def receive(self, stream: Stream, data: bytes) -> None:
        """Receive a Report; raises MessageError if it is invalid or out of order."""
        self._call_limit.count(stream.token, "Report")
        # Like the final model, its confirmation has only TCP bytes.
        if not self._control.are_rounds_over:
            self._traffic.counter(stream).add_message(Direction.UP, [stream.devices], len(data))
        round, reports = parse_report(data, stream.devices)
        last_round = self._last_rounds.get(stream, -1)
        if round <= last_round:
            reason = f"the Report for round {round} follows round {last_round}"
            raise protocol_error(
                f"{reason}; rounds must increase", Status.INVALID_ARGUMENT, "round"
            )
        self._last_rounds[stream] = round

        if self._final.confirm(stream, round, reports):
            self._dispatcher.handle(events.Confirmed(stream.devices))
            if self._unnotified.finished is not None:
                self._unnotified.notify_in_background(stream)
        elif self._dispatcher.opened is not None and not self._control.are_rounds_over:
            self._claims.add_reports(reports, self._dispatcher.opened.plan.round)


class ReportCalls:
    """Implements ReportRetransmissions and ReportFailure, which need no open stream."""

    def __init__(
        self,
        experiment: Experiment,
        *,
        peers: Peers,
        coordinator: Coordinator,
        streams: StreamTable,
        scripts: ScriptReports,
        traffic: TrafficCounter,
        call_limit: CallLimit,
        control: RunControl,
        refusals: Refusals,
    ) -> None:
        self._experiment = experiment
        self._peers = peers
        self._coordinator = coordinator
        self._streams = streams
        self._scripts = scripts
        self._traffic = traffic
        self._call_limit = call_limit
        self._control = control
        self._refusals = refusals

    async def report_retransmissions(
        self, request: pb.ReportRetransmissionsRequest, context: Context
    ) -> bytes:
        """Count lost uplink bytes. Reports from connections that have not joined are ignored."""
        peer = context.peer()
        try:
            self._call_limit.count(peer, "ReportRetransmissions")
        except MessageError as error:
            await self._refusals.refuse(request, context, error)

        lost = self._traffic.count_retransmissions(peer, request)
        if not lost or call_bytes(request, context) > _MAX_REPORT_BYTES:
            self._refusals.count_unrequested(request, context)
        return b""

    async def report_failure(self, request: pb.ReportFailureRequest, context: Context) -> bytes:
        """Record that the training script of a process has ended."""
        experiment = self._experiment
        try:
            self._call_limit.count(context.peer(), "ReportFailure")
            with self._peers.admitted(context, "device") as call:
                join = pb.TrainRequest(join=request.join)
                devices = parse_join(join, experiment.devices.count, call.identity)
                check_not_retired(devices, experiment.devices.retired)
                if not experiment.uses_scripts or len(devices) > 1:
                    reason = "only the training script of a single device can report a failure"
                    raise MessageError(reason, Status.FAILED_PRECONDITION, code="unexpected")
                failure = parse_failure(request.failure, ends_script=True)
                self._receive_failure(devices, request.join.process_key, failure)
        except MessageError as error:
            self._refusals.count_stranger(f"{context.peer()}: ReportFailure: {error}")
            await self._refusals.refuse(request, context, error)
        self._refusals.count_unrequested(request, context)
        return b""

    def _receive_failure(
        self, devices: Sequence[int], process_key: bytes, failure: Failure
    ) -> None:
        """Note the end of a script; raises MessageError if a different process has its devices."""
        for device in devices:
            stream = self._streams.by_device.get(device)
            if stream is not None and not is_same_key(process_key, stream.process_key):
                reason = f"device {device} is connected through a different process"
                raise protocol_error(reason, Status.ALREADY_EXISTS, key="device_ids")
        if self._coordinator.roster.excluded.isdisjoint(devices):
            self._scripts.add_failure(devices, failure, is_final=self._control.are_rounds_over)
