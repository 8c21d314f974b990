"""The device's end of the channel: start a training script, and let it compute the rounds."""

import logging
import math
import os
import signal
import subprocess
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from queue import Empty, SimpleQueue
from threading import Thread
from typing import Any, cast

from comlad.algorithms.estimators import StateVectors
from comlad.arrays.lazy import LazyVector
from comlad.arrays.tensors import Array
from comlad.errors import ComladError, ConfigError
from comlad.problems import ScriptObjective
from comlad.problems.datasets import weights_by_samples
from comlad.rng import DeviceRandomStream, device_generator
from comlad.rounds.stages.failure import Failure, FailureReason
from comlad.rounds.stages.scripts import ScriptResult, ScriptUpdate, TrainedModel
from comlad.rounds.stages.signs import Signs
from comlad.system.files import device_directory
from comlad.system.gpus import VISIBLE_GPUS, listed_gpus
from comlad.system.programs import OWN_GROUP, kill_family, kill_group, resolve_command, send_signal
from comlad_device.script.channel import INVITATION, Message, ScriptChannel, listen
from comlad_device.script.failures import FailureReports, failure_in, failure_of_exit
from comlad_device.script.notes import ScriptNotes
from comlad_device.script.run_description import Readings, RunDescription
from comlad_device.script.snapshots import SnapshotVersions

logger = logging.getLogger(__name__)

_ATTACKER_EXIT_S = 30.0  # the time that an attacker's script gets to exit after the run
_GRACE_S = 5.0  # the time that a script gets to exit between SIGTERM and SIGKILL
_POLL_S = 0.2  # the interval between calls of `_still_waiting`
_EXIT_STATUS_S = 2.0  # the wait for the exit status of a script whose channel has closed
# A round's seed fits a signed 32-bit integer, and stays a valid seed for numpy if a rank is added.
_SEED_LIMIT = 2**31


class ScriptError(ComladError):
    """A training script that has failed, or has exited before the run was over."""


class OutdatedScriptError(ScriptError):
    """A script that cannot continue its resumed run, although a fresh script could."""


class RunReplacedError(ScriptError):
    """The server's run is no longer the one that the script has joined."""


class UnconfirmedModelError(ScriptError):
    """A script that has died with the final model, which the server must therefore offer again."""


class ScriptProcess:
    """Runs a training script that calls `comlad.join`; implements the `Script` protocol.

    The script connects to this process with an invitation: the address and the key of a local
    channel.

    Args:
        command: The script's command line. If it is empty, the script is the parent of this
            process, and reads the invitation from this process's standard output.
        variables: Additional environment variables for the script.
        shares_errors: Whether the text of a script's failure may leave the site.
        in_own_group: Keep the script out of reach of signals to this process's group.
        options: Passed to `Popen`.

    Raises:
        ConfigError: The command cannot be started.
    """

    def __init__(
        self,
        command: Sequence[str],
        variables: Mapping[str, str] = {},
        *,
        shares_errors: bool = False,
        in_own_group: bool = False,
        **options: Any,
    ) -> None:
        # Completes with the reason if the script leaves before it has the final model.
        self.failure: Future[str] = new_failure()
        self.reports = FailureReports(shares_errors=shares_errors)
        self.version = ""  # known after `join_options`
        self._listener, invitation = listen()
        self._can_pass_files = isinstance(self._listener.address, str)  # a TCP socket cannot
        self._channel: ScriptChannel | None = None
        self._inbox: SimpleQueue[Message | None] = SimpleQueue()
        self._process: subprocess.Popen[bytes] | None = None
        self._welcome: dict[str, Any] | None = None  # the fields that are fixed for a run
        self._key = b""  # the device's random key; known after `welcome`
        self._description: RunDescription | None = None
        self._seen_facts: Readings = {}  # the facts on which the latest result depends
        self._is_outdated = False
        # The number of the latest round, and the ids of the model and state that it began with.
        self._task: tuple[int, bytes, bytes] | None = None
        self.snapshots = SnapshotVersions()  # replaced in `welcome`
        self.notes = ScriptNotes()  # replaced in `welcome`
        self._result: ScriptResult | None = None  # None while the script is training
        self._has_replied = False  # false if the script left before it completed `_result`
        self.has_final_model = False  # true after `finish`, unless the script had left
        self.initial: Array | None = None  # the script's own weights, until the first round
        self.has_local_tensors = False  # known after `welcome`
        self.wants_best = False  # true while the script waits in `run.load_best`
        self._evaluation_every = 1  # known after `welcome`
        self._evaluates = False  # true if the script has passed `evaluate=`
        self.has_answered = False  # true once the reply to the latest round has arrived
        self.may_be_saving = False  # if true, `stop` never kills a script that has left its loop
        self.accelerators: list[str] | None = None  # of the latest update; None without PyTorch
        self._was_offered_gpu = bool(variables.get(VISIBLE_GPUS) or listed_gpus())
        self._is_in_own_group = in_own_group

        if command:
            environment = {**os.environ, **variables, INVITATION: invitation}
            resolved = resolve_command(command, options.get("cwd"), environment)
            if in_own_group:
                options.update(OWN_GROUP)
            try:
                self._process = subprocess.Popen(resolved, env=environment, **options)
            except OSError as error:
                self._listener.close()
                message = f"cannot start the script {' '.join(command)!r}: {error}"
                raise ConfigError(message, key="devices.command", code="unavailable") from error
            Thread(target=self._watch, args=[self._process], daemon=True).start()
        else:
            print(invitation, flush=True)
        Thread(target=self._read, daemon=True).start()

    def join_options(self) -> dict[str, Any]:
        """Wait until the script calls `comlad.join`, and return its connection options."""
        options = self._expect().fields
        self.version = options.pop("version")
        if options.pop("share_errors"):
            self.reports.opt_in()
        return options

    def welcome(
        self,
        stage: ScriptUpdate,
        device: int,
        key: bytes,
        description: RunDescription,
        *,
        notes: ScriptNotes,
        files_home: Path | None,
        evaluation_every: int = 1,
        signs: Signs | None = None,
    ) -> None:
        """Let the script compare its model with the server's. Call this after each connection.

        Args:
            notes: The notes of earlier scripts in this run. The script adds its own to them.
            files_home: The directory that contains `run.directory`; None if there is none.
            evaluation_every: The rounds between two calls of the script's `evaluate`.
            signs: Set if the run keeps only the signs of the updates.

        Raises:
            RunReplacedError: The script has joined a different run.
            ScriptError: The models do not match.
        """
        self.notes = notes
        self._evaluation_every = evaluation_every

        objective = cast("ScriptObjective", stage.objective)
        fields = {
            "layout": objective.layout.to_json(),
            "weighs": weights_by_samples(objective.problem),
            "is_coded": stage.is_coded,
            "run_id": description.id,
            "seed": int.from_bytes(key[:4]),
        }
        if self._welcome is not None:  # the device has reconnected
            if fields != self._welcome:
                raise RunReplacedError(
                    "the server has started a different run; start the script again, or use "
                    "comlad-device --keep-running, which starts a fresh script for each run"
                )
            self.update_description(description)
            return

        self._welcome = fields
        self._key = key
        self._description = description
        if self._channel is not None and self._can_pass_files:
            with suppress(OSError):  # `_read` notices that the script has left
                self._channel.share(objective.dimension, objective.layout.dtype)
        directory = None
        if files_home is not None:
            directory = str(device_directory(files_home.absolute(), description.id, device))
        self._send_with_facts(
            "welcome",
            *self.notes.vectors(),
            **fields,
            device=device,
            directory=directory,
            signs=signs and asdict(signs),
        )
        ready = self._expect()
        self.initial = ready.vectors[0]
        self.has_local_tensors = ready.fields["has_local_tensors"]
        self._evaluates = ready.fields["evaluates"]
        self.snapshots = SnapshotVersions(ready.fields["state_signature"])

    def lacks_state(self, state: StateVectors) -> bool:
        """Return True if the script keeps state, but a device's state does not contain it."""
        return self.snapshots.is_missing_from(state)

    def continue_from(self, state: StateVectors) -> None:
        """Select the device's state with which the next round or the final model begins."""
        self.snapshots.select(state)

    def update_description(self, description: RunDescription) -> None:
        """Use this description of the run from the next round on."""
        self._description = description
        if description.changes_since(self._seen_facts):
            self._task = None  # if the server repeats the round, the script must train again

    def start(
        self,
        round: int,
        base: bytes,
        model: LazyVector,
        buffers: Array,
        global_model: Array | None = None,
        *,
        subsets: Sequence[int],
        overlaps: bool = False,
    ) -> None:
        """Send a round to the script, unless the script already has it."""
        self._check_in_loop()
        self.initial = None
        task = (round, base, self.snapshots.wanted_version)
        if self._task == task:
            return
        if overlaps and self._task is not None:
            self.result()  # the script may still be training a round that was predicted wrongly
        self._task = task
        self.has_answered = False
        self._result = None
        self._restore_state()

        is_global = global_model is None and not overlaps
        is_due = self._is_evaluation_due(round) and not overlaps
        if is_due and global_model is not None:
            self._send_with_facts("evaluate", self._to_shared(LazyVector.of(global_model)), buffers)
            self._receive()  # "loaded": the shared vector is free again
        self._send_with_facts(
            "round",
            self._to_shared(model),
            buffers,
            number=round,
            subsets=list(subsets),
            seed=self._round_seed(round),
            is_global=is_global,
            evaluate=is_due and is_global,
        )

    def _round_seed(self, round: int) -> int:
        return int(
            device_generator(self._key, DeviceRandomStream.SCRIPT, round).integers(_SEED_LIMIT)
        )

    def score(self, model: Array, buffers: Array) -> None:
        """Let the script evaluate the global model of the round that it has trained, if due."""
        assert self._task is not None
        round, _, _ = self._task
        result = self.result()
        if not self._has_replied or not self._is_evaluation_due(round):
            return

        # The evaluation may change the script's state, so it is part of the round.
        needs_snapshot = result.change is not None and bool(self.snapshots.signature)
        self._send("score", model, buffers, metrics=result.metrics, needs_snapshot=needs_snapshot)
        reply = self._receive()
        if reply is None:
            return
        self._result = result._replace(metrics=reply.fields["metrics"])
        if needs_snapshot and (snapshot := self._receive()) is not None:
            self._result = self._result._replace(state=self.snapshots.received(snapshot.vectors))
            self._task = None  # a repeated round must start over, or it would evaluate twice

    def _is_evaluation_due(self, round: int) -> bool:
        return self._evaluates and round % self._evaluation_every == 0

    def result(self) -> ScriptResult:
        """Wait for the script's reply; it is empty if the script has left.

        Raises:
            OutdatedScriptError: The script has trained with an outdated fact about its run.
        """
        if self._result is None:
            reply, state = self._receive_with_state()
            self._has_replied = reply is not None
            if reply is None:
                self._result = ScriptResult({}, state=state, failure=self.reports.take_fatal())
                return self._result
            if reply.event == "outdated":
                raise OutdatedScriptError(reply.fields["reason"])
            self._seen_facts = reply.fields.get("seen_facts", {})
            self.wants_best = reply.fields.get("wants_best", False)
            failure = self.reports.of_message(reply.fields)
            self._log_hardware(reply.fields.get("accelerators"))
            samples = reply.fields.get("samples", 0)
            change, buffers = reply.vectors or (None, None)
            self._result = ScriptResult(
                metrics=reply.fields["metrics"],
                samples=samples,
                change=change,
                buffers=buffers,
                state=state,
                failure=failure,
            )
        return self._result

    def _log_hardware(self, accelerators: list[str] | None) -> None:
        """Say where the script computes, whenever that changes."""
        if accelerators is None or accelerators == self.accelerators:
            return
        self.accelerators = accelerators
        hardware_logger = logger
        if accelerators or self._was_offered_gpu:
            # Ignore --log-level, so that `comlad run` shows the line.
            hardware_logger = logger.getChild("hardware")
            hardware_logger.setLevel(logging.INFO)
        hardware_logger.info("the script computes on %s", ", ".join(accelerators) or "the CPU")

    def finish(self, model: Array, buffers: Array) -> Mapping[str, float]:
        """Send the final model to the script, and return the script's metrics for it.

        An empty model only ends the script's loop.

        Raises:
            UnconfirmedModelError: The script has died since it received the model.
            ScriptError: The script has already left its loop with an earlier final model.
        """
        self._check_in_loop()
        if self._task is not None:
            self.result()  # the script may still be training
        self.has_final_model = not self.failure.done()
        self._result = None
        self._restore_state()
        if len(model):
            vectors = (self._to_shared(LazyVector.of(model)), buffers)
            self._send_with_facts("final", *vectors, is_global=True, evaluate=self._evaluates)
        else:
            self._send_with_facts("no-final")
        metrics = self.result().metrics
        if self.has_final_model and not self._has_replied:
            problem = "the script exited while it was using the final model"
            raise UnconfirmedModelError(f"{problem}; start it again to receive the model")
        return metrics

    def send_best(self, best: TrainedModel | None) -> None:
        """Send the best model, or None if there is none, if the script waits for it."""
        if not self.wants_best:
            return
        self.wants_best = False
        if best is None:
            self._send("no-best")
        else:
            weights = self._to_shared(LazyVector.of(best.model))
            self._send("best", weights, best.buffers, rounds=best.rounds)

    def wait(self, timeout_s: float = math.inf) -> None:
        """Wait for the script to exit after the run; raises ScriptError if it fails."""
        self.send_best(None)  # the server may have vanished before it named the best model
        self.reports.close()
        self.raise_in_script("the run is over, but this device has not received the final model")
        if self._process is None:
            return

        deadline = time.monotonic() + timeout_s
        while self._process.poll() is None:
            if time.monotonic() >= deadline:
                raise ScriptError(f"the script was still running {timeout_s:g} s after the run")
            self._still_waiting()
            with suppress(subprocess.TimeoutExpired):
                self._process.wait(_POLL_S)
        status = self._process.returncode
        if status != 0:
            raise ScriptError(f"{failure_of_exit(status, has_joined=True).text} after the run")

    def wait_as_attacker(self) -> None:
        """Like `wait`, but only log a failure, and stop a script that does not exit."""
        try:
            self.wait(_ATTACKER_EXIT_S)
        except ScriptError as error:
            log_late_attacker_failure(str(error))
            self.stop("the run is over")

    def stop(self, reason: str) -> None:
        """End the script after a failure.

        A script that this process started is terminated. A script that is the parent of this
        process is sent the `reason`, and raises it as an error.
        """
        self.reports.close()
        if self._process is None:
            self.raise_in_script(reason)
            return
        if self.may_be_saving and self.failure.done():
            self._process.wait()
        with suppress(subprocess.TimeoutExpired):  # a script that has left may still be writing
            self._process.wait(_GRACE_S if self.failure.done() or self._is_outdated else 0)
        if self._process.returncode is None:
            send_signal(self._process.pid, signal.SIGTERM, to_group=self._is_in_own_group)
        with suppress(subprocess.TimeoutExpired):
            self._process.wait(_GRACE_S)
        if self._process.returncode is None:
            kill_family(self._process.pid)  # torchrun's ranks would outlive their launcher
            if self._is_in_own_group:
                kill_group(self._process.pid)
            self._process.kill()

    def _check_in_loop(self) -> None:
        if self.has_final_model:
            problem = "the server has restarted, and replaced the final model that the script has"
            raise OutdatedScriptError(f"{problem}; start the script again")

    def _to_shared(self, model: LazyVector) -> Array:
        """Compute a model into the shared vector, if any. This overwrites the last change."""
        shared = None if self._channel is None else self._channel.shared
        return model.to_array() if shared is None else model.write_to(shared)

    def _restore_state(self) -> None:
        message = self.snapshots.begin_task()
        if message is not None:
            self._send(message.event, *message.vectors, **message.fields)

    def _still_waiting(self) -> None:
        """Called regularly while this process waits for the script; it may raise to give up."""

    def raise_in_script(self, reason: str) -> None:
        """Make the script raise an error when it next waits for a round."""
        if not self.has_final_model:
            self._send("error", reason=reason)

    def _send_with_facts(self, event: str, *vectors: Array, **fields: Any) -> None:
        assert self._description is not None
        self._send(event, *vectors, facts=asdict(self._description), **fields)

    def _send(self, event: str, *vectors: Array, **fields: Any) -> None:
        if self._channel is not None:
            with suppress(OSError):  # `_read` notices that the script has left
                self._channel.send(event, *vectors, **fields)

    def _receive(self) -> Message | None:
        """The script's next message; None once it has left."""
        while True:
            with suppress(Empty):
                message = self._inbox.get(timeout=_POLL_S)
                if message is None:
                    self._inbox.put(None)  # so that later calls also return None
                return message
            self._still_waiting()

    def _receive_with_state(self) -> tuple[Message | None, StateVectors]:
        """The script's reply, and its state after it. An update never counts without its state."""
        reply = self._receive()
        if reply is None or not reply.vectors or not self.snapshots.signature:
            return reply, self.snapshots.wanted

        following = self._receive()
        if following is None or following.event != "snapshot":
            return following, self.snapshots.wanted
        return reply, self.snapshots.received(following.vectors)

    def _expect(self) -> Message:
        """The script's next message; raises ScriptError if it has left."""
        message = self._receive()
        if message is None:
            raise ScriptError(self.failure.result())
        return message

    def _read(self) -> None:
        """Receive all messages, so that a script's exit is noticed even between rounds."""
        reason = "the script exited before the run was over"
        try:
            with self._listener:
                self._channel = ScriptChannel(self._listener.accept())
            message = self._channel.receive()
            while message.event != "error":
                if message.event == "reply":
                    self.has_answered = True
                if message.event == "reply" and self.has_final_model:
                    self._report_end(failure_in(message.fields))
                if message.event == "outdated":
                    self._is_outdated = True
                    if self._process is not None:  # a fresh script will replace it
                        self.reports.close()
                if message.event == "note":
                    self.notes.save(message.fields["name"], message.vectors[0])
                else:
                    self._inbox.put(message)
                message = self._channel.receive()
            reason = message.fields["reason"]
            self._report_end(failure_in(message.fields))
        except ConfigError as error:  # no update may follow a note that was not saved
            reason = str(error)
            self._report_end(Failure(FailureReason.EXCEPTION, reason))
        except EOFError, OSError:
            if self._channel is not None:  # otherwise `_watch` reports it
                failure = failure_of_exit(self._exit_status(), has_joined=True)
                reason = f"{failure.text} before the run was over"
                self._report_end(failure)
        finally:
            self._end(reason)

    def _watch(self, process: subprocess.Popen[bytes]) -> None:
        """Notice a script that exits without ever connecting, which `_read` cannot detect."""
        status = process.wait()
        if self._channel is None:
            failure = failure_of_exit(status, has_joined=False)
            self._report_end(failure)
            self._listener.close()
            self._end(failure.text)

    def _exit_status(self) -> int | None:
        """The exit status of a script that has just left; None if it is unknown."""
        if self._process is None:
            return None
        with suppress(subprocess.TimeoutExpired):
            self._process.wait(_EXIT_STATUS_S)
        return self._process.returncode

    def _report_end(self, failure: Failure | None) -> None:
        """Report how the script has ended. Rounds wait meanwhile, so the run cannot end first."""
        if failure is None:
            self.reports.close()
            return
        # A script that handles a forwarded signal, or its launcher, exits in an ordinary way.
        if self.may_be_saving and failure.reason == FailureReason.EXITED:
            failure = failure._replace(reason=FailureReason.SIGNAL)
        self.reports.script_ended(failure)

    def _end(self, reason: str) -> None:
        is_expected = self.has_final_model or self._is_outdated
        if not is_expected and not self.failure.done():
            self.failure.set_result(reason)
        self._inbox.put(None)


def new_failure() -> Future[str]:
    """A future for the reason of a script's failure, which a waiting task cannot cancel."""
    failure: Future[str] = Future()
    failure.set_running_or_notify_cancel()
    return failure


def log_late_attacker_failure(reason: str) -> None:
    """Log the failure of an attacker after the end of its run."""
    logger.info("%s; this attacker had completed the run, so the results are not affected", reason)
