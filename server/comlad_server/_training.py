"""Train for one run: open and close rounds, wait for replies until deadlines, and write results.

`Session.open_round` makes an `OpenRound`: the plan with the model, its `Broadcast`, an `Inbox` and
empty `Replies`. `Connections` sends the broadcast, and fills the replies through the inbox.
`Session.close_round` passes them to `close_round` in `comlad.engine`, which applies the rule.
"""

import asyncio
import math
import time
from collections.abc import Callable
from typing import Any

from comlad.datasets import open_columns
from comlad.engine import ReplyCount, first_samples, quorum_shortfall
from comlad.errors import RoundError
from comlad.experiment import Prepared, with_stated_scales
from comlad.prediction import describe_model
from comlad.runs import privacy_promise
from comlad.session import ClosedRound, OpenRound, Session
from comlad_server._audits import Audits, secret_generator
from comlad_server._connections import Connections
from comlad_server._events import Observer
from comlad_server._link import LinkCounter
from comlad_server._peers import Peers
from comlad_server._recorder import CheckpointWriter, Recorder
from comlad_server.checkpoints import Checkpoint, Checkpoints, ServerTotals
from comlad_server.result_files import Results, versions, write_experiment_file


class TrainingRun:
    """Trains with the devices that connect.

    Args:
        prepared: The experiment.
        results: The result files of the run.
        observe: Called with events.
        links: The counter of the network interfaces; None: they are not counted.
        transport: How devices are connected, for the summary.
        checkpoints: The checkpoint files of the run; None: no checkpoints are written.
        resumed: The checkpoint from which the run continues.
        max_connections: The number of connections that the server accepts at a time.
        peers: Revokes the keys of devices that audits catch; None: there are no keys.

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
        self._prepared = prepared
        self._devices = prepared.experiment.devices
        self._objective = prepared.objective
        self._results = results
        self._observe = observe
        # Called with the experiment as soon as it has the scales that devices have stated.
        self.on_scaled: list[Callable[[Prepared], None]] = []
        self._transport = transport
        self._resumed = resumed
        self._weight_warnings: list[str] = []
        self._weighted = 0  # the number of devices whose samples were known for these
        self._max_connections = max_connections
        self._session = Session(prepared, None if resumed is None else resumed.snapshot)
        self._totals = ServerTotals(self._devices.count)
        if resumed is not None:
            self._totals.restore(resumed, results.repeated_rounds)
        # The last round until it is recorded, its seconds of waiting for replies, and of closing.
        self._closed: tuple[ClosedRound, float, float] | None = None
        self.connections = Connections(
            self._devices, self._totals, observe, links, results.sent_rounds
        )
        self.audits: Audits | None = None
        if (auditor := self._session.auditor) is not None:
            self.audits = Audits(
                prepared,
                auditor,
                self.connections,
                results.directory,
                observe,
                peers=peers or Peers(),
            )
        for device in set(self._session.totals.excluded) - self.connections.excluded:
            self.connections.revoked[device] = "its key was revoked"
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
        """Run all rounds and write the summary, also if the run fails; returns the summary.

        Raises:
            RoundError: The run ended before its last round; says why.
        """
        session, connections = self._session, self.connections
        if self._resumed is not None:
            round, file = self._resumed.snapshot.round, str(self._resumed.path)
            again = self._results.repeated_rounds
            self._observe({"event": "resumed", "round": round, "file": file, "again": again})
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
                await self._record_all()  # here, so that after an error there is a summary
        except RoundError as error:
            session.failure = str(error)
        except BaseException as error:
            session.failure = f"failed: {error}"
            connections.interrupt()
            raise
        finally:
            if self.audits is not None:
                self.audits.stop()
            connections.run_is_over = True
            connections.close()
            await self._record_all()
            seconds = self._totals.seconds
            await self._checkpoints.write_last(session)
            summary = session.summary("processes", seconds, versions(), self._totals.strangers)
            summary |= {"transport": self._transport} | self._totals.summary()
            if (sent := self._results.sent_rounds) is not None:
                summary["privacy"] = privacy_promise(self._prepared.experiment, sent.most)
            description = describe_model(self._prepared, session.recorded_model)
            self._results.finish(summary, session.recorded_model, self._objective, description)
        for warning in summary.get("warnings", ()):
            self._observe({"event": "warning", "reason": warning})
        if session.failure is None or not session.is_resumable:
            await connections.finish(session.state.round)
        else:
            connections.interrupt()
        if session.failure is not None:
            reason, resumable = session.failure, session.is_resumable
            self._observe({"event": "stopped", "reason": reason, "resumable": resumable})
            raise RoundError(session.failure)
        return summary

    async def _run_rounds(self) -> None:
        """Run all rounds.

        All devices wait from the last reply to the next broadcast. What that does not need is done
        after it.
        """
        session, connections = self._session, self.connections
        while not session.is_over:
            if self._has_too_few_devices:
                connections.close()
                await self._record_all()
                if session.is_over:
                    return
                await self._wait_for_any_device()
            self._warn_of_weights()
            started = time.perf_counter()
            is_drawn = self._devices.per_round is not None
            opened = session.open_round(connections.ready_devices if is_drawn else None)
            connections.open(opened)
            await asyncio.sleep(0)  # the broadcasts go out; from here on the devices compute
            await self._record()
            if session.is_over:
                return
            await self._wait_for_replies(opened, started)
            await self._recorder.finish_if_evaluated()
            if session.is_over:
                return
            replied = time.perf_counter()
            connections.count_traffic()
            if (claims := connections.claims).samples:
                opened.samples, opened.held_out = dict(claims.samples), dict(claims.held_out)
            rng = None if self.audits is None else secret_generator()
            closed = session.close_round(opened, rng, in_place=not self._is_model_in_use)
            if self.audits is not None:
                self.audits.request_states(closed)  # before the devices get the next round
            self._closed = closed, replied - started, time.perf_counter() - replied
            del opened, closed  # they have the round's model
            if self.audits is not None and session.is_over:  # unless the last audit adds rounds
                connections.close()
                await self._record()
            connections.run_is_over = session.is_over

    async def _wait_for_replies(self, opened: OpenRound, started: float) -> None:
        """Wait until all awaited devices have replied, or until the deadline.

        If there are too few replies then, wait until there are enough from any devices, for as many
        more deadlines as [devices] repeats allows, or let the round be skipped. That is never
        before the deadline: devices whose replies are rejected could else use up all rounds.

        Args:
            opened: The round.
            started: When it was opened.

        Raises:
            RoundError: There are still too few.
        """
        connections, replies, devices = self.connections, opened.replies, self._devices
        number, loop = opened.plan.round, asyncio.get_running_loop()
        stated = connections.claims.samples  # also of devices that join during the round

        def has_enough() -> bool:
            return opened.shortfall(stated) is None or not (
                devices.skips_rounds or replies.missing()
            )

        def has_all_awaited() -> bool:
            return replies.all_replied(connections.awaited) and has_enough()

        may_close = has_all_awaited
        elapsed = time.perf_counter() - started
        for left in range(devices.repeats, -1, -1):
            try:
                async with asyncio.timeout(devices.deadline_s - elapsed) as deadline:
                    while not may_close():
                        await connections.wait_for_change()
                        # Now, so that a checkpoint is written while the devices compute.
                        await self._recorder.finish_if_evaluated()
                        if self._session.is_over:
                            return
                        if not connections.ready and opened.shortfall(stated):
                            # Without any connected device the deadline is suspended.
                            deadline.reschedule(None)
                            await self._wait_for_any_device()
                            deadline.reschedule(loop.time() + devices.deadline_s)
            except TimeoutError:
                if not deadline.expired():  # of an evaluation, or of the disk
                    raise
                if missing := replies.missing():
                    connections.deadline_missed(missing)
                    self._observe({"event": "late", "round": number, "devices": missing})
            shortfall = opened.shortfall(stated)
            if shortfall is None or devices.skips_rounds:
                return
            reason = f"round {number}: {shortfall}"
            # Only missing devices can still reply: a rejected one has no second chance.
            if devices.too_few == "stop" or not left or not replies.missing():
                raise RoundError(reason)
            self._observe({"event": "repeated", "round": number, "reason": reason, "left": left})
            await self._wait_for_any_device()
            may_close, elapsed = has_enough, 0.0
            connections.awaited = set()  # so that `wait_for_change` returns after every reply

    def stop(self, reason: str) -> None:
        """End the run before its next round."""
        self.connections.stop(reason)
        if self.audits is not None:
            self.audits.stop()
        self._recorder.save_during_evaluation()

    async def _wait_for_devices(self) -> None:
        """Wait for all devices, or until the quorum has been there for a deadline."""
        quorum, deadline_s = self._devices.quorum or self._devices.count, self._devices.deadline_s
        loop = asyncio.get_running_loop()
        had_quorum, end = False, loop.time() + deadline_s
        while missing := self.connections.other_devices:
            has_quorum = len(self.connections.ready_devices) >= quorum
            if not has_quorum:
                self._check_room(len(missing))
            if has_quorum and not had_quorum:
                end = loop.time() + deadline_s
            had_quorum = has_quorum
            try:
                async with asyncio.timeout_at(end):
                    await self.connections.wait_for_change()
            except TimeoutError:
                if has_quorum:
                    return
                self._observe({"event": "waiting", "devices": missing})
                end = loop.time() + deadline_s

    def _check_room(self, missing: int) -> None:
        """Raise RoundError if no connection is left for so many missing devices."""
        if len({stream.peer for stream in self.connections.ready}) >= self._max_connections:
            raise RoundError(
                f"{missing} devices cannot join, since ulimit -n allows {self._max_connections} "
                "connections: must be higher, or more devices must share a process"
            )

    def _set_scales(self) -> None:
        """Combine the scales that the devices have stated so far, for the whole run."""
        self._prepared = with_stated_scales(self._prepared, self.connections.claims.scales)
        for warning in self._prepared.data.warnings:
            self._observe({"event": "warning", "reason": warning})
        self._session.set_scales(self._prepared)
        write_experiment_file(self._results.directory, self._prepared.experiment)
        for update in self.on_scaled:
            update(self._prepared)

    def _warn_of_weights(self) -> None:
        """Name devices with too many samples, at the start and whenever a new one joins."""
        stated = self.connections.claims.samples
        samples = first_samples(self._prepared, self._session.state.samples, stated)
        if len(samples) > self._weighted:
            self._weighted, experiment = len(samples), self._prepared.experiment
            former = self._weight_warnings
            self._weight_warnings = experiment.weighting(samples).warnings(experiment.aggregator)
            for warning in self._weight_warnings:
                if warning not in former:
                    self._observe({"event": "warning", "reason": warning})

    @property
    def _is_model_in_use(self) -> bool:
        """True while a model is sent to a slow device, or written to a checkpoint."""
        is_sent = any(stream.is_sending_round for stream in self.connections.ready)
        return is_sent or self._checkpoints.is_writing

    @property
    def _has_too_few_devices(self) -> bool:
        """True if no device is connected or, with `per_round`, too few for the quorum."""
        if self._devices.per_round is None:
            return not self.connections.ready
        out = self.connections.excluded
        drawn = min(len(self.connections.ready_devices - out), self._devices.per_round)
        count = ReplyCount(drawn, excluded=len(out), faulty=len(out))
        return quorum_shortfall(self._prepared, count) is not None

    async def _wait_for_any_device(self) -> None:
        if self._has_too_few_devices:
            await self._record_all()  # the wait may be long
        while self._has_too_few_devices:
            if len(self.connections.caught) == self._devices.count:
                raise RoundError("audits have excluded all devices")
            self._observe({"event": "waiting", "devices": self.connections.other_devices})
            await self.connections.wait_for_change()

    async def _record_all(self) -> None:
        """Write the records of all closed rounds, also if that means to wait for an evaluation."""
        await self._record()
        await self._recorder.finish()

    async def _record(self) -> None:
        """Audit and record the last closed round, unless that is done."""
        closed, self._closed = self._closed, None
        if closed is not None:
            if self.audits is not None:
                await self.audits.complete(closed[0])
            await self._recorder.add(*closed)
