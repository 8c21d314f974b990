"""A networked run from start to end: wait for the devices, run the rounds, write the results."""

import secrets
import time
from collections.abc import Sequence
from contextlib import suppress

from comlad.errors import MessageError, Notice, RoundError, Status
from comlad.rounds.roles import fixed_attackers
from comlad.rounds.stages.scripts import TrainedModel
from comlad.system.tcp import CongestionControl
from comlad.wire.control import encode_finished
from comlad_server.coordinator import inputs
from comlad_server.ledger.accounts import Accounts
from comlad_server.network.audits import server_hooks
from comlad_server.network.connections.assembly import Connections
from comlad_server.network.connections.attack_claims import ExpectedAttack
from comlad_server.network.connections.join_log import JoinLog
from comlad_server.network.round_loop import RoundBarrier, RoundLoop
from comlad_server.network.round_recorder import RoundRecorder
from comlad_server.network.security.admission import Peers
from comlad_server.network.socket_counters.interfaces import LinkCounter
from comlad_server.network.socket_counters.traffic_counter import TrafficCounter
from comlad_server.network.step_executor import StepExecutor
from comlad_server.records.events.base import Observer
from comlad_server.records.events.shutdown import (
    FinalModelUndelivered,
    RunStopped,
    SummaryWritten,
    VerdictReached,
)
from comlad_server.records.events.startup import RunResumed, RunStarted
from comlad_server.records.events.training import TrafficCounted
from comlad_server.records.notices import RunNotices
from comlad_server.records.summary import EngineSummary, Summary
from comlad_server.records.unrecorded import read_hosts, with_host_traffic
from comlad_server.setup.prepared import PreparedRun
from comlad_server.storage.join_file import JoinFile
from comlad_server.storage.result_files import AfterRun, ResultFiles
from comlad_server.training.session import Session

# How long a server that resumes after the last round waits for the devices and their final metrics.
_FINAL_REPORT_WAIT_S = 60.0


class TrainingRun:
    """Trains a `PreparedRun` over the network. It creates and owns all objects of the run.

    Attributes:
        connections: The objects that serve the devices. The caller runs the monitor of their clock.
        service: The gRPC service for the devices.

    Raises:
        ConfigError: The checkpoint that it resumes does not fit.
    """

    def __init__(
        self,
        prepared: PreparedRun,
        results: ResultFiles,
        observe: Observer,
        peers: Peers,
        *,
        after_run: AfterRun,
        notices: RunNotices,
        start_notices: Sequence[Notice] = (),
        congestion: CongestionControl | None = None,
        links: LinkCounter | None = None,
    ) -> None:
        self._congestion = congestion or CongestionControl()
        self._prepared = prepared
        self._results = results
        self._after_run = after_run
        experiment = prepared.experiment
        snapshot = self._results.start(start_notices)
        # Attackers may know the seed, so secret draws come from the operating system.
        session = Session(
            prepared,
            snapshot,
            entropy=secrets.randbits,
            secret_key=results.run.secret_key,
            defers_evaluation=True,
        )
        self._session = session
        self._observe = observe
        self._notices = notices

        traffic = TrafficCounter(
            experiment.devices.count, results.unrecorded, self._save_traffic, links
        )
        self._join_log = JoinLog(
            JoinFile(results.directory),
            observe,
            attack=ExpectedAttack(experiment, prepared.objective),
            has_trained=results.rounds > 0,
        )
        connections = Connections(
            session,
            traffic=traffic,
            join_log=self._join_log,
            observe=observe,
            attackers=fixed_attackers(experiment.devices, experiment.seed),
        )
        self.connections = connections

        hooks = server_hooks(
            session,
            results.directory,
            lifecycle=connections.lifecycle,
            peers=peers,
            observe=observe,
        )
        # An excluded device that no audit has banned must have had its certificate revoked.
        findings = session.totals.findings
        ever_banned = {each.device for each in findings if each.is_ban or each.lifts_ban}
        for device in sorted(set(session.totals.excluded) - ever_banned):
            connections.lifecycle.exclude_revoked(device, "its certificate was revoked")
        self.service = connections.create_service(
            prepared,
            run_id=results.run.id,
            peers=peers,
            hooks=hooks,
            congestion=self._congestion,
            totals=results.totals,
            notices=notices,
        )

        dispatcher = connections.dispatcher
        executor = StepExecutor(
            [*session.hooks, *hooks],
            prepared.fleet,
            raise_if_stopped=dispatcher.raise_if_stopped,
            observe=observe,
        )
        self._recorder = RoundRecorder(
            session,
            results,
            executor=executor,
            feedback=connections.feedback,
            claims=connections.claims,
            traffic=traffic,
            wake=dispatcher.wake,
            observe=observe,
        )
        self._barrier = RoundBarrier(
            session.coordinator, session.progress, dispatcher, self._recorder, observe
        )
        self._loop = RoundLoop(
            session=session,
            dispatcher=dispatcher,
            claims=connections.claims,
            feedback=connections.feedback,
            barrier=self._barrier,
            executor=executor,
            recorder=self._recorder,
        )

    async def run(self, transport: str, max_connections: int) -> Summary:
        """Run all rounds, write the results, and return the summary.

        Args:
            transport: The description of the transport for the summary.
            max_connections: The number of connections that the limit on open files allows.

        Raises:
            RoundError: The run ended early. The summary has been written nevertheless.
        """
        session = self._session
        self._announce_resumption()
        self._recorder.start_initial_evaluation()
        try:
            await self._train_or_evaluate(max_connections)
        except RoundError as error:
            session.progress.fail(error)
            if self._recorder.has_initial_evaluation_failed:
                raise
        except BaseException as error:
            session.progress.fail(RoundError(f"failed: {error}"))
            self._interrupt()
            raise
        finally:
            if self._recorder.has_initial_evaluation_failed:
                self._stop_rounds()  # without results, the corrected run needs no --overwrite
                self._close_files()
            else:
                summary = await self._write_results(transport)

        self._observe(SummaryWritten(summary=summary))
        self._observe(VerdictReached.of(summary))
        self._notices.report_once(summary.notices)

        await self._notify_devices()

        failure = session.progress.failure
        if failure is not None:
            reason = summary.stopped
            assert reason is not None
            self._observe(RunStopped(reason=reason, resumable=session.progress.is_resumable))
            raise RoundError(reason, code=failure.code) from failure
        return summary

    def stop(self, reason: str) -> None:
        """End the run before its next round."""
        self.connections.stop(reason)
        self._recorder.save_during_evaluation()

    def _announce_resumption(self) -> None:
        restart = self._results.restart
        if restart is not None:
            self._observe(RunResumed(restart))
        if change := self._session.progress.membership_change():
            self._observe(change)
        self.connections.traffic.save()

    async def _train_or_evaluate(self, max_connections: int) -> None:
        session = self._session
        if self._prepared.needs_metric_reports:  # the run only evaluates a model
            await self._start(max_connections)
            await self._evaluate_on_devices()
        elif not session.progress.is_over or session.progress.rounds == 0:
            await self._start(max_connections)
            await self._loop.run()
        elif session.progress.has_reported_metrics:  # the run has resumed after its last round
            await self._wait_for_reporters(max_connections)

    async def _start(self, max_connections: int) -> None:
        """Wait for the devices, and prepare the first round."""
        await self._barrier.wait_for_start(self.connections.streams, max_connections)

        self._join_log.start()
        self._observe(RunStarted(round=self._session.state.round))
        self.connections.dispatcher.count_traffic()
        self.connections.traffic.save()
        self._results.totals.start_clock()
        self._recorder.save_after_resume()

    async def _evaluate_on_devices(self) -> None:
        """Let the devices evaluate the initial model; raises RoundError if the server is stopped.

        No result is written before the reports have arrived. A server that is killed in the
        meantime therefore repeats the evaluation when it resumes.
        """
        await self._recorder.record_all()
        self.connections.dispatcher.end_rounds()
        self._publish_final_model()
        await self._deliver_final_model(needs_reports=True)

    async def _wait_for_reporters(self, max_connections: int) -> None:
        """Let the devices reconnect, because the verdict needs their metrics of the final model."""
        with suppress(TimeoutError, RoundError):  # all rounds are done, so nothing can fail the run
            async with self.connections.clock.timeout(_FINAL_REPORT_WAIT_S):
                await self._barrier.wait_for_start(self.connections.streams, max_connections)

    async def _write_results(self, transport: str) -> Summary:
        totals = self._results.totals
        ended_at = time.monotonic()
        self._stop_rounds()
        try:
            await self._record_last_rounds()
            seconds = totals.seconds
            await self._recorder.save_last()
            is_delivered = self._prepared.needs_metric_reports  # by `_evaluate_on_devices`
            if not is_delivered and self._publish_final_model():
                self.connections.traffic.save()
                # Devices can prolong the delivery, so the results must not depend on its end.
                self._summarize(transport, seconds, is_provisional=True)
                await self._deliver_final_model(needs_reports=False)
                ended_at = time.monotonic()
            await self._settle_traffic(ended_at)
        finally:
            self._close_files()

        return self._summarize(transport, seconds, is_provisional=False)

    def _stop_rounds(self) -> None:
        self.connections.dispatcher.end_rounds()
        self.connections.dispatcher.drop_round()

    def _close_files(self) -> None:
        self.connections.traffic.close()
        self.connections.lifecycle.gate.close_log()  # a different run may soon use the directory

    async def _record_last_rounds(self) -> None:
        """Record the closed rounds. If a hook stops the run now, the results are still written."""
        try:
            await self._recorder.finish_hook_work()
        except RoundError as error:
            self._session.progress.fail(error)
        await self._recorder.record_all()

    def _publish_final_model(self) -> bool:
        """Publish the model of a successful run; return True if any device has asked for it."""
        session = self._session
        if session.progress.failure is not None:
            return False
        recorded = session.progress.last.state
        final = TrainedModel(session.state.round, recorded.model, recorded.buffers)
        self.connections.final.publish(
            self._prepared,
            final,
            session.progress.best,
            recorded.last_accepted,
        )
        return bool(session.coordinator.final_missing)

    async def _deliver_final_model(self, *, needs_reports: bool) -> None:
        """Send the final model, and collect the devices' metrics of it.

        With `needs_reports`, the metrics are the result of the run, so a stop raises RoundError.
        """
        coordinator = self._session.coordinator

        for stream in self.connections.streams.ready:
            self.connections.final.offer(stream)
        self.connections.dispatcher.handle(inputs.Published(needs_reports))
        await self._barrier.wait_for_final_model()
        if needs_reports:
            self.connections.dispatcher.raise_if_stopped()

        if missing := sorted(coordinator.final_missing):
            self._observe(FinalModelUndelivered(devices=missing))
        self._session.add_final_lost_states(self.connections.final.lost_states)
        self._session.progress.add_final_reports(
            self.connections.final.reports,
            missing=missing + coordinator.absent(),
            with_local_tensors=self.connections.claims.with_local_tensors,
        )

    async def _settle_traffic(self, ended_at: float) -> None:
        """Stop the transfers of the last round, so that the summary has all of their bytes."""
        for stream in self.connections.streams.ready:
            stream.outbox.drop_round()
        is_interrupted = self._is_interrupted
        if is_interrupted:
            self._interrupt()
        await self.connections.traffic.settle(ended_at, is_interrupted=is_interrupted)

    async def _notify_devices(self) -> None:
        """Tell the devices that the run is interrupted, or that it has finished."""
        if self._is_interrupted:
            self._interrupt()
            return
        progress = self._session.progress
        best_rounds = None if progress.best is None else progress.best.rounds
        finished = encode_finished(progress.last.state.round, best_rounds)

        # A stream that still needs the final model stays open.
        later_devices = self._session.coordinator.absent()
        streams_to_notify = []
        for stream in self.connections.streams.joined:
            if self.connections.final.is_due(stream):
                later_devices.extend(stream.devices)
            else:
                streams_to_notify.append(stream)
        self.connections.unnotified.expect(later_devices, finished)
        await self.connections.unnotified.notify_and_wait(streams_to_notify)

    def _interrupt(self) -> None:
        """End all streams of a resumable run, so that the devices try to reconnect."""
        reason = "the run was stopped and may be resumed"
        for stream in self.connections.streams.joined:
            stream.abort(MessageError(reason, Status.UNAVAILABLE, code="stopped"))

    @property
    def _is_interrupted(self) -> bool:
        """True if the run has ended early, and can be resumed."""
        progress = self._session.progress
        return progress.failure is not None and progress.is_resumable

    def _save_traffic(self, unrecorded: Accounts) -> None:
        """Write the bytes that are in no round record, and pass them to the live status."""
        results = self._results
        with suppress(OSError):  # the summary still gets them, and the next round reports the error
            results.save_unrecorded(unrecorded)
        with_hosts = with_host_traffic(unrecorded, read_hosts(results.directory))
        self._observe(TrafficCounted(unrecorded=with_hosts))

    def _summarize(self, transport: str, seconds: float, *, is_provisional: bool) -> Summary:
        """Write the models and summary.json."""
        totals = self._results.totals
        engine_summary = EngineSummary(
            engine="processes",
            wall_seconds=seconds,
            transport=transport,
            final_model=self.connections.final.summary(),
            provisional=is_provisional,
            joined=self._join_log.summary(),
            absent_at_end=self._session.coordinator.absent(),
            strangers=totals.strangers,
            warnings=self._congestion.warnings,
        )
        return self._results.finish(self._session, engine_summary, self._after_run)
