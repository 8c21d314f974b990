"""The round loop of a networked run: broadcast, wait for replies until the deadline, and record.

`Session.open_round` plans a round. `Connections` sends its broadcast and feeds the devices'
messages to its inbox. `Session.close_round` then aggregates the replies and updates the model.
"""

import asyncio
import math
import time
from collections.abc import Callable, Iterable
from typing import Any

from comlad.audit import Auditor, Rollback
from comlad.datasets import open_columns
from comlad.engine import SHORTEST_DEADLINE_S
from comlad.errors import RoundError
from comlad.experiment import Prepared, with_stated_scales
from comlad.prediction import describe_model
from comlad.session import ClosedRound, Session
from comlad_server._audits import Audits, Rollbacks
from comlad_server._connections import Connections
from comlad_server._deadline import ReplyWait
from comlad_server._events import Observer
from comlad_server._hooks import ServerHook
from comlad_server._link import LinkCounter
from comlad_server._peers import Peers
from comlad_server._privacy import privacy_hooks
from comlad_server._recorder import CheckpointWriter, Recorder
from comlad_server._slow_devices import SlowDevices
from comlad_server._weights import WeightWarnings
from comlad_server.checkpoints import Checkpoint, Checkpoints, ServerTotals
from comlad_server.result_files import Results, versions, write_experiment_file

# The default of [devices] final_wait_s.
_FINAL_WAIT_S = 600.0


class TrainingRun:
    """Runs an experiment with the devices that connect.

    Args:
        links: Counts the traffic of the network interfaces; None if it is not counted.
        transport: A description of the connections' security, for the summary.
        checkpoints: Writes the checkpoints; None if the run has none.
        resumed: The checkpoint from which the run continues.
        max_connections: The number of connections that the server accepts at a time.
        peers: Revokes certificates; None if the run does not use TLS.

    Raises:
        ConfigError: The checkpoint does not fit the experiment.
    """

    def __init__(
        self,
        prepared: Prepared,
        results: Results,
        observe: Observer,
        links: LinkCounter | None = None,
        *,
        transport: str = "plaintext on loopback",
        checkpoints: Checkpoints | None = None,
        resumed: Checkpoint | None = None,
        max_connections: float = math.inf,
        peers: Peers | None = None,
    ) -> None:
        self._prepared, self._devices = prepared, prepared.experiment.devices
        self._results, self._observe, self._resumed = results, observe, resumed
        self._transport, self._max_connections = transport, max_connections
        # Called with the experiment once the devices have reported their feature statistics.
        self.on_scaled: list[Callable[[Prepared], None]] = []
        self._session = Session(prepared, None if resumed is None else resumed.snapshot)
        self._totals = ServerTotals(self._devices.count)
        if resumed is not None:
            self._totals.restore(resumed, results.repeated_rounds)
        saved = {} if resumed is None else resumed.totals.get("traffic", {})
        self._totals.restore_traffic(results.earlier_summary or saved, results.repeated_bytes)
        # The last closed round until it is recorded, and the seconds spent waiting and closing.
        self._closed: tuple[ClosedRound, float, float] | None = None
        self._roster = self._session.roster
        self.connections = Connections(self._roster, self._totals, observe, links)
        self.connections.traffic.recorded_rounds = lambda: self._session.totals.rounds
        self.connections.hooks = self._hooks = self._create_hooks(peers or Peers())
        for device in self._roster.last_excluded:  # a device that is not banned was revoked
            self._roster.revoke(device, "its certificate was revoked")
        self._checkpoints = CheckpointWriter(
            checkpoints, results, self._totals, observe, self.connections.send_checkpoints
        )
        self._recorder = Recorder(
            self._session,
            results,
            self._checkpoints,
            observe,
            self.connections.claims.recorded_in,
            on_evaluated=self.connections.notify,
        )

    async def run(self) -> dict[str, Any]:
        """Run all rounds, and return the summary. The summary is written even if the run fails.

        Raises:
            RoundError: The run ended before its last round.
        """
        session, connections = self._session, self.connections
        if self._resumed is not None:
            round, file = self._resumed.snapshot.round, str(self._resumed.path)
            again = self._results.repeated_rounds
            self._observe({"event": "resumed", "round": round, "file": file, "again": again})
        if earlier := self._totals.unfinished.bytes_to_json():
            self._observe({"event": "unfinished", "traffic": earlier})
        try:
            if not session.is_over:
                await self._wait_for_devices()
                if open_columns(self._prepared.experiment.problem):
                    self._set_scales()
                self._observe({"event": "started", "round": session.state.round})
                connections.count_traffic()
                self._totals.start_clock()
                await self._run_rounds()
                connections.close()
                await self._record_all()  # inside the try, so that an error still gets a summary
        except RoundError as error:
            session.failure = error
        except BaseException as error:
            session.failure = RoundError(f"failed: {error}")
            connections.interrupt()
            raise
        finally:
            summary = await self._write_results()
        logged = connections.traffic.congestion.warnings
        self._warn(each for each in summary.get("warnings", ()) if each not in logged)
        if session.failure is None or not session.is_resumable:
            await connections.finish(session.state.round)
        else:
            connections.interrupt()
        if session.failure is not None:
            reason, resumable = str(session.failure), session.is_resumable
            self._observe({"event": "stopped", "reason": reason, "resumable": resumable})
            raise session.failure
        return summary

    async def _run_rounds(self) -> None:
        """Run all rounds.

        Devices are idle between the last reply and the next broadcast, so all work that the
        broadcast does not depend on happens after it.
        """
        session, connections = self._session, self.connections
        while not session.is_over:
            if not self._can_start:
                connections.close()
                await self._record_all()
                if session.is_over:
                    return
                await self._wait_for_any_device()
            for hook in self._hooks:
                hook.opening()
            started = time.perf_counter()
            opened = session.open_round(connections.dispatcher.available(connections.ready_devices))
            opened.cohort.samples = connections.claims.samples  # devices may still join
            connections.open(opened)
            await asyncio.sleep(0)  # sends the broadcasts; from here on the devices compute
            await self._record()
            if session.is_over:
                return
            await ReplyWait(
                opened,
                connections,
                self._observe,
                self._record_evaluated,
                self._wait_for_any_device,
            ).run()
            if await self._record_evaluated():
                return
            replied = time.perf_counter()
            for hook in self._hooks:
                await hook.closing()
            connections.count_traffic()
            opened.cohort.samples = dict(connections.claims.samples)
            opened.cohort.held_out = dict(connections.claims.held_out)
            opened.reports = connections.claims.take_reports()
            closed = session.close_round(opened)
            for hook in self._hooks:
                hook.closed(closed)
            self._closed = closed, replied - started, time.perf_counter() - replied
            may_stop = session.may_stop_after(closed)
            del opened, closed  # they hold the round's model
            if session.is_over:  # a hook may still add rounds
                connections.close()
                await self._complete()
            elif may_stop:
                connections.close()
                await self._record_all()
            connections.run_is_over = session.is_over

    async def _record_evaluated(self) -> bool:
        """Record a finished evaluation, and return True if that has ended the run.

        This happens during a round, so that a checkpoint is written while the devices compute.
        """
        await self._recorder.finish_if_evaluated()
        return self._session.is_over

    def stop(self, reason: str) -> None:
        """End the run before its next round."""
        self.connections.stop(reason)
        for hook in self._hooks:
            hook.stop()
        self._recorder.save_during_evaluation()

    async def _wait_for_devices(self) -> None:
        """Wait for all devices, or until the quorum has been connected for one deadline."""
        quorum = self._devices.quorum or self._devices.count
        deadline_s = self._devices.deadline_s or SHORTEST_DEADLINE_S
        loop = asyncio.get_running_loop()
        had_quorum, end = False, loop.time() + deadline_s
        while missing := self.connections.absent_count:
            has_quorum = len(self.connections.ready_devices) >= quorum
            if not has_quorum:
                self._check_room(missing)
            if has_quorum and not had_quorum:
                end = loop.time() + deadline_s
            had_quorum = has_quorum
            try:
                async with asyncio.timeout_at(end):
                    await self.connections.wait_for_change()
            except TimeoutError:
                if has_quorum:
                    return
                self._observe({"event": "waiting", "devices": self.connections.absent_devices})
                end = loop.time() + deadline_s

    def _check_room(self, missing: int) -> None:
        """Raise RoundError if the connection limit keeps the missing devices out."""
        ready, limit = self.connections.ready, self._max_connections
        if len(ready) >= limit and len({stream.peer for stream in ready}) >= limit:
            raise RoundError(
                f"{missing} devices cannot join, because ulimit -n allows only "
                f"{self._max_connections} connections; raise it, or run more devices per process",
                code="unavailable",
            )

    def _set_scales(self) -> None:
        """Fix the run's feature scales from the statistics that devices have reported so far."""
        self._prepared = with_stated_scales(self._prepared, self.connections.claims.scales)
        self._warn(self._prepared.data.warnings)
        self._session.replace_job(self._prepared)
        write_experiment_file(self._results.directory, self._prepared.experiment)
        for update in self.on_scaled:
            update(self._prepared)

    def _create_hooks(self, peers: Peers) -> list[ServerHook]:
        """Create the server's counterpart of each feature that needs I/O."""
        experiment, results = self._prepared.experiment, self._results
        audits = [
            Audits(hook, self.connections, results.directory, self._observe, peers)
            for hook in self._session.hooks
            if isinstance(hook, Auditor)
        ]
        rollbacks = [
            Rollbacks(hook, self.connections, self._observe)
            for hook in self._session.hooks
            if isinstance(hook, Rollback)
        ]
        weights = WeightWarnings(experiment.aggregator, self._roster, self.connections, self._warn)
        slow = SlowDevices(self._devices, self._warn)
        return [
            self.connections.traffic,
            *audits,
            *rollbacks,
            *privacy_hooks(experiment, results),
            weights,
            slow,
        ]

    def _warn(self, warnings: Iterable[str]) -> None:
        for warning in warnings:
            self._observe({"event": "warning", "reason": warning})

    @property
    def _can_start(self) -> bool:
        return self._roster.can_start(self.connections.ready_devices)

    async def _wait_for_any_device(self) -> None:
        if not self._can_start:
            await self._record_all()  # the wait may be long
        next_event = -math.inf
        while not self._can_start:
            if self._roster.is_empty:
                raise RoundError("all devices have been banned", code="too-few-replies")
            if (now := time.monotonic()) >= next_event:
                # The event lists all absent devices, so a large run cannot afford one per join.
                next_event = now + self._devices.count // 1000 / 10
                self._observe({"event": "waiting", "devices": self.connections.absent_devices})
            await self.connections.wait_for_change()

    async def _write_results(self) -> dict[str, Any]:
        """Record the closed rounds, write the last checkpoint, and return the summary."""
        session, totals, ended = self._session, self._totals, time.monotonic()
        for hook in self._hooks:
            hook.stop()
        self.connections.run_is_over = True
        self.connections.close()
        try:
            await self._record_all()
            seconds = totals.seconds
            await self._checkpoints.write_last(session)
            if session.failure is None and await self._deliver_final_model():
                ended = time.monotonic()
            await self._end_transfers(ended)
        finally:
            self.connections.traffic.close(self.connections.ready, totals.unfinished)
        unfinished = totals.unfinished.bytes_to_json()
        summary = session.summary("processes", seconds, versions(), totals.strangers, unfinished)
        summary |= {"transport": self._transport} | totals.summary()
        summary |= self.connections.final.summary()
        for hook in self._hooks:
            summary |= hook.summary()
            if warnings := hook.warnings(session.totals):
                summary["warnings"] = [*warnings, *summary.get("warnings", ())]
        self._results.finish_run(self._prepared, session, summary)
        return summary

    async def _deliver_final_model(self) -> bool:
        """Send the final model and collect its metrics; return True if any device wanted it."""
        session, connections, final = self._session, self.connections, self.connections.final
        model, buffers = session.recorded_model, session.recorded_buffers
        final.publish(session.state.round, model, buffers, describe_model(self._prepared, model))
        if not final.pending:
            return False
        self._observe({"event": "delivering", "devices": sorted(final.pending)})
        await connections.deliver_final_model(self._devices.final_wait_s or _FINAL_WAIT_S)
        session.add_final_reports(final.reports, final.pending.union(connections.absent_devices))
        return True

    async def _end_transfers(self, since: float) -> None:
        """Stop the transfers of the last round, so that the summary has all of their bytes."""
        for stream in self.connections.ready:
            stream.drop_round()
        if is_interrupted := self._session.failure is not None and self._session.is_resumable:
            self.connections.interrupt()
        await self.connections.traffic.settle(since, is_interrupted=is_interrupted)

    async def _record_all(self) -> None:
        """Write the records of all closed rounds, waiting for an evaluation if necessary."""
        await self._record()
        await self._recorder.finish()

    async def _record(self) -> None:
        """Record the last closed round, unless that has been done."""
        await self._complete()
        closed, self._closed = self._closed, None
        if closed is not None:
            await self._recorder.add(*closed)

    async def _complete(self) -> None:
        """Let the hooks finish their work on the last closed round."""
        closed, self._closed = self._closed, None  # if a hook fails, the round is not recorded
        if closed is not None:
            for hook in self._hooks:
                await hook.complete(closed[0])
            self._closed = closed
