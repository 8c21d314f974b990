"""A networked run from start to end: wait for the devices, run the rounds, write the results."""

import asyncio
import secrets
import time
from collections.abc import Sequence
from contextlib import suppress

from comlad.errors import Notice, RoundError
from comlad.problems.datasets import columns_without_scales
from comlad.rounds import fixed_attackers
from comlad.system.tcp import CongestionControl
from comlad_server.connections.assembly import create_parts, create_service
from comlad_server.connections.join_log import JoinLog
from comlad_server.event_loop._assembly import create_loop
from comlad_server.event_loop._features import server_hooks
from comlad_server.event_loop._sample_counts import SampleCounts
from comlad_server.event_loop.emulated_speed import EmulatedSpeed
from comlad_server.events import Observer
from comlad_server.events.shutdown import RunStopped, StopRequested, SummaryWritten, VerdictReached
from comlad_server.events.startup import RunResumed, RunStarted
from comlad_server.events.training import TrafficCounted
from comlad_server.ledger import Accounts
from comlad_server.ledger.interfaces import LinkCounter
from comlad_server.ledger.traffic_counter import TrafficCounter
from comlad_server.records import EngineFacts, Summary, read_hosts, with_host_traffic
from comlad_server.records.notices import RunNotices
from comlad_server.security.admission import Peers
from comlad_server.session import Session
from comlad_server.setup import PreparedRun, with_reported_scales
from comlad_server.storage.checkpoints import Checkpoints
from comlad_server.storage.join_file import JoinFile
from comlad_server.storage.recorder import AfterRun, RunRecorder
from comlad_server.storage.result_files import Results

# How long a server that resumes after the last round waits for the devices and their final metrics.
_FINAL_REPORT_WAIT_S = 60.0


class TrainingRun:
    """Trains a `PreparedRun` over the network. It creates and owns all objects of the run.

    Attributes:
        service: The gRPC service for the devices.
        lifecycle: Excludes the devices whose certificates are revoked.
        unnotified: The devices that have missed the end of the run.

    Raises:
        ConfigError: The checkpoint that it resumes does not fit.
    """

    def __init__(
        self,
        prepared: PreparedRun,
        results: Results,
        checkpoints: Checkpoints,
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
        self._files = RunRecorder(prepared, results, checkpoints, after_run)
        experiment = prepared.experiment
        snapshot = self._files.start(start_notices)
        # Attackers may know the seed, so secret draws come from the operating system.
        session = Session(prepared, snapshot, entropy=secrets.randbits)
        self._session = session
        self._observe = observe
        self._notices = notices

        traffic = TrafficCounter(
            experiment.devices.count, results.unrecorded, self._save_traffic, links
        )
        sample_counts = SampleCounts(session.coordinator, observe)
        self._join_log = JoinLog(
            JoinFile(results.directory), observe, has_trained=results.rounds > 0
        )
        parts = create_parts(
            session,
            traffic=traffic,
            join_log=self._join_log,
            observe=observe,
            attackers=fixed_attackers(experiment.devices, experiment.seed),
        )
        self._parts = parts
        self.lifecycle = parts.lifecycle
        self.unnotified = parts.unnotified

        hooks = server_hooks(
            session,
            results.directory,
            lifecycle=parts.lifecycle,
            peers=peers,
            notices=notices,
            observe=observe,
        )
        for device in session.totals.excluded:  # unless an audit banned it, it was revoked
            parts.lifecycle.exclude_revoked(device, "its certificate was revoked")
        self.service = create_service(
            prepared,
            parts,
            run_id=results.run.id,
            peers=peers,
            hooks=hooks,
            congestion=self._congestion,
            totals=results.totals,
            notices=notices,
            observe=observe,
        )

        self._loop = create_loop(
            session,
            parts,
            hooks=[*session.hooks, *hooks],
            files=self._files,
            totals=results.totals,
            sample_counts=sample_counts,
            speed=EmulatedSpeed.of(prepared.fleet),
            observe=observe,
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
        try:
            if self._prepared.needs_metric_reports:
                await self._start(max_connections)
                await self._evaluate_on_devices()
            elif not session.progress.is_over or session.progress.rounds == 0:
                await self._start(max_connections)
                await self._loop.rounds.run()
            elif session.recording.has_reported_metrics:
                await self._wait_for_reporters(max_connections)
        except RoundError as error:
            session.progress.fail(error)
        except BaseException as error:
            session.progress.fail(RoundError(f"failed: {error}"))
            self._loop.ending.interrupt()
            raise
        finally:
            summary = await self._write_results(transport)

        self._observe(SummaryWritten(summary=summary))
        self._observe(VerdictReached.of(summary))
        self._notices.report_once(summary.notices)

        if session.progress.failure is None or not session.progress.is_resumable:
            best_rounds = None if session.recording.best is None else session.recording.best.rounds
            await self._loop.ending.finish(session.state.round, best_rounds)
        else:
            self._loop.ending.interrupt()
        if session.progress.failure is not None:
            assert summary.stopped is not None  # the failure, with any suggested fix
            self._observe(
                RunStopped(reason=summary.stopped, resumable=session.progress.is_resumable)
            )
            raise RoundError(
                summary.stopped, code=session.progress.failure.code
            ) from session.progress.failure
        return summary

    def stop(self, reason: str) -> None:
        """End the run before its next round."""
        self._parts.control.stop(reason)
        self.unnotified.stop()
        self._observe(StopRequested(reason=reason))
        self._loop.worker.stop()
        self._loop.record_queue.save_during_evaluation()

    def _announce_resumption(self) -> None:
        restart = self._results.restart
        if restart is not None:
            self._observe(RunResumed(restart))
        if change := self._session.recording.membership_change():
            self._observe(change)
        self._parts.traffic.save()

    async def _start(self, max_connections: int) -> None:
        """Wait for the devices, and prepare the first round."""
        await self._loop.waiter.wait_for_start(max_connections)
        if columns_without_scales(self._prepared.experiment.problem):
            self._set_scales()

        self._join_log.start()
        self._observe(RunStarted(round=self._session.state.round))
        self._parts.channel.count_traffic()
        self._parts.traffic.save()
        self._results.totals.start_clock()
        self._loop.record_queue.save_after_resume()

    def _set_scales(self) -> None:
        """Fix the run's feature scales from the statistics that devices have reported so far."""
        self._prepared = with_reported_scales(self._prepared, self._parts.claims.scales)
        self._notices.report(self._prepared.data.warnings)
        self._session.replace_job(self._prepared)
        self._files.set_scales(self._prepared)
        self.service.handshake.announce_scales(self._prepared)

    async def _evaluate_on_devices(self) -> None:
        """Let the devices evaluate the initial model; raises RoundError if the server is stopped.

        No result is written before the reports have arrived. A server that is killed in the
        meantime therefore repeats the evaluation when it resumes.
        """
        self._parts.control.end_rounds()
        self._loop.ending.publish_final_model(self._prepared)
        await self._loop.ending.deliver_final_model(needs_reports=True)

    async def _wait_for_reporters(self, max_connections: int) -> None:
        """Let the devices reconnect, because the verdict needs their metrics of the final model."""
        with suppress(TimeoutError, RoundError):  # all rounds are done, so nothing can fail the run
            async with asyncio.timeout(_FINAL_REPORT_WAIT_S):
                await self._loop.waiter.wait_for_start(max_connections)

    async def _write_results(self, transport: str) -> Summary:
        session = self._session
        totals = self._results.totals
        ended_at = time.monotonic()
        self._loop.worker.stop()
        self._parts.control.end_rounds()
        self._parts.dispatcher.close()
        try:
            await self._record_last_rounds()
            seconds = totals.seconds
            await self._loop.record_queue.save_last()
            is_delivered = self._prepared.needs_metric_reports  # by `_evaluate_on_devices`
            if not is_delivered and self._loop.ending.publish_final_model(self._prepared):
                self._parts.traffic.save()
                # Devices can prolong the delivery, so the results must not depend on its end.
                self._files.finish(session, self._facts(transport, seconds, is_provisional=True))
                await self._loop.ending.deliver_final_model(needs_reports=False)
                ended_at = time.monotonic()
            await self._settle_traffic(ended_at)
        finally:
            self._parts.traffic.close()
            self._join_log.close()  # a different run may soon use the directory

        return self._files.finish(session, self._facts(transport, seconds, is_provisional=False))

    async def _record_last_rounds(self) -> None:
        """Record the closed rounds. If a hook stops the run now, the results are still written."""
        try:
            await self._loop.record_queue.finish_hook_work()
        except RoundError as error:
            self._session.progress.fail(error)
        await self._loop.record_queue.record_all()

    async def _settle_traffic(self, ended_at: float) -> None:
        """Stop the transfers of the last round, so that the summary has all of their bytes."""
        for stream in self._parts.streams.ready:
            stream.outbox.drop_round()
        progress = self._session.progress
        is_interrupted = progress.failure is not None and progress.is_resumable
        if is_interrupted:
            self._loop.ending.interrupt()
        await self._parts.traffic.settle(ended_at, is_interrupted=is_interrupted)

    def _save_traffic(self, unrecorded: Accounts) -> None:
        """Write the bytes that are in no round record, and pass them to the live status."""
        results = self._results
        with suppress(OSError):  # the summary still gets them, and the next round reports the error
            results.save_unrecorded(unrecorded)
        with_hosts = with_host_traffic(unrecorded, read_hosts(results.directory))
        self._observe(TrafficCounted(unrecorded=with_hosts))

    def _facts(self, transport: str, seconds: float, *, is_provisional: bool) -> EngineFacts:
        """The server's inputs to the summary."""
        totals = self._results.totals
        return EngineFacts(
            engine="processes",
            wall_seconds=seconds,
            transport=transport,
            final_model=self._parts.final.summary(),
            provisional=is_provisional,
            joined=self._join_log.summary(),
            absent_at_end=self._session.coordinator.absent(),
            strangers=totals.strangers,
            collected_at=time.monotonic(),
            warnings=self._congestion.warnings,
        )
