"""`comlad.join`: the API through which a training script takes part in a run."""

import logging
import os
import re
from collections.abc import Iterable, Mapping, MutableMapping
from contextlib import ExitStack
from dataclasses import replace
from numbers import Integral
from pathlib import Path
from typing import Any, NoReturn, Self

import numpy as np

from comlad.arrays.blocks import blocks
from comlad.arrays.exact import bits_differ
from comlad.arrays.tensors import Array, Layout, views
from comlad.config.checks import SAMPLE_COUNT_REQUIREMENT, is_sample_count, require
from comlad.errors import ComladError, ConfigError, Notice, log_notice
from comlad.rounds.stages.failure import Failure, FailureReason
from comlad.rounds.stages.signs import Signs
from comlad.system.files import writing
from comlad.system.run_directory import RunDirectory
from comlad_device.script._guards import Guards
from comlad_device.script._late_weights import LateWeights
from comlad_device.script._launch import check_all_ranks_joined, find_communicator
from comlad_device.script._scores import Evaluate, Scores
from comlad_device.script._signs import SignGuard
from comlad_device.script._subsets import SubsetReader
from comlad_device.script._undo import StateKeeper
from comlad_device.script._version import script_version
from comlad_device.script.channel import Message
from comlad_device.script.failures import failure_of_error, is_clean_exit
from comlad_device.script.inspection import Inspection
from comlad_device.script.model.accelerators import accelerators_of
from comlad_device.script.model.tensors import ModelTensors
from comlad_device.script.notes import NoteSender
from comlad_device.script.run_description import FactReader, Readings, RunConfig, RunDescription

logger = logging.getLogger("comlad")


def join(
    model: Any,
    *,
    evaluate: Evaluate | None = None,
    keep_local: Iterable[str] = (),
    buffers: Iterable[str] | None = None,
    state: Any = None,
    never_undo: MutableMapping[str, Any] | None = None,
    accept_changes: Iterable[str] = (),
    version: str | None = None,
    share_errors: bool = False,
    server: str | None = None,
    device: int | None = None,
    keys: str | os.PathLike[str] | None = None,
    insecure: bool = False,
    connect_timeout: float | None = None,
) -> Run:
    """Make this training script one device of a run.

        with comlad.join(model, evaluate=evaluate) as run:
            for round in run:                           # `model` now holds the global weights
                for _ in range(20):                     # the same number of steps on every device
                    train_step(model, optimizer, next(batches))
                round.send(samples=len(dataset))
        # `model` now holds the final global weights

    The experiment must have `[problem] kind = "script"`. The call blocks until the server has
    admitted the device.

    If `comlad run`, `comlad-device` or `comlad-byzantine` has started the script, its options take
    precedence over the arguments that describe the connection.

    In a `torch.distributed` job, all ranks form one device. Every rank must call this function with
    the same arguments, and run the same loop. The model may use DDP or FSDP2.

    Args:
        model: A PyTorch module on any accelerator, or a dict of modules, tensors and numpy arrays.
            It is updated in place. Frozen parameters are never sent, and tied weights are sent
            once.
        evaluate: A function that takes `model` and returns numbers by name. comlad calls it while
            the model holds the global weights: every `evaluation.every` rounds, and for the final
            model. A module is in evaluation mode during the call. Afterwards, comlad restores its
            modes, its tensors and the global random generators of Python, numpy and PyTorch.
        keep_local: Patterns such as "head.*" for the tensors that are neither sent nor overwritten.
        buffers: For a dict, patterns such as "*/mean" for the arrays that are statistics rather
            than trained parameters. They replace the default, which is the usual names of
            normalization statistics. Integer arrays are always buffers.
        state: Everything else that the script carries from round to round, such as {"optimizer":
            optimizer, "steps": 0}. It may contain objects with `state_dict` and `load_state_dict`,
            random generators, arrays, Keras variables, numbers, and containers of these, including
            JAX pytrees. comlad saves it and the `keep_local` tensors on this site. Each round
            starts from their values at the end of the last round whose update the server has
            accepted, even after a restart; see `Round.restored`. Only random generators and data
            loaders move on after a round that has failed, so that they do not draw the same batch
            again.
        never_undo: A dict like `state` for the values that must never return to an earlier round,
            such as a privacy accountant and the generator of its noise. comlad saves them before
            an update leaves, and restores them only when a restarted script begins its loop.
        accept_changes: The values that may differ from those with which the saved state began,
            although the script reads them before its loop: "rounds", "devices.count", or
            "script.KEY" for `run.config["KEY"]`. The state is restored unchanged, so the loop must
            set anything in it that depends on these values, such as a learning rate.
        version: The version of the script, such as "1.4" or a commit hash. The server warns if the
            devices' versions differ. The default is a digest of the script's source and of the
            local modules that it imports. A notebook has no default.
        share_errors: Send the server the text of an error, in addition to its fixed reason. That
            text may reveal private data (default: true if $COMLAD_SHARE_ERRORS is 1).
        server: HOST:PORT (default: $COMLAD_SERVER).
        device: The device id (default: $COMLAD_DEVICE, or the id in the certificate).
        keys: The directory with this host's key and certificate, or an invitation file, which
            also contains the server's address (default: $COMLAD_KEYS).
        insecure: Connect to a remote server without TLS (default: true if $COMLAD_INSECURE is 1).
        connect_timeout: The seconds for which the server may be unreachable (default: no limit).

    Returns:
        A `Run`. Iterating over it gives a `Round` for each round of training.

    Raises:
        ConfigError: The model does not match the server's, a frozen tensor differs from the initial
            model's, a pattern matches no tensor, or `state` contains an unsupported value, a
            privacy accountant, or an optimizer that trains a tensor outside the model. Also raised
            if a worker process runs the script again, because it has no `__main__` guard.
        ComladError: The server cannot be reached or refuses the device. Iterating over the run and
            `Round.send` raise this too.
    """
    patterns = _as_list(keep_local)
    buffer_patterns = None if buffers is None else _as_list(buffers)
    options = {
        "server": server,
        "device": None if device is None else str(device),
        "keys": None if keys is None else os.path.abspath(keys),
        "insecure": insecure,
        "connect_timeout": connect_timeout,
        "version": script_version(version),
        "share_errors": bool(share_errors),
    }
    return Run(
        model,
        patterns,
        options,
        evaluate=evaluate,
        buffers=buffer_patterns,
        state=state,
        never_undo=never_undo,
        accept_changes=_as_list(accept_changes),
    )


def _as_list(patterns: Iterable[str]) -> list[str]:
    return [patterns] if isinstance(patterns, str) else list(patterns)


class Run:
    """A device's participation in a run: a context manager, and an iterator over its rounds.

    `config`, `rounds` and `device_count` can change when the server resumes the run. A script that
    has read them before its loop must then start again. comlad refuses an update or a saved state
    that may depend on an outdated value; see `accept_changes` of `comlad.join`.

    Attributes:
        id: The run's random id, as 32 hexadecimal digits. A resumed run keeps its id.
        config: The experiment's [script] table, as a read-only mapping.
        device: The id of this device, from 0 to `device_count` − 1.
        seed: A 32-bit seed that depends on the experiment's seed and on the device. The server
            knows it, so it must never determine the noise or the batches of private training. A
            generator that is seeded once repeats its numbers after a restart; see `Round.seed`.
    """

    def __init__(
        self,
        model: Any,
        keep_local: list[str],
        options: Mapping[str, Any],
        *,
        evaluate: Evaluate | None = None,
        buffers: list[str] | None = None,
        state: Any = None,
        never_undo: MutableMapping[str, Any] | None = None,
        accept_changes: Iterable[str] = (),
    ) -> None:
        self._model = model
        self._keep_local = keep_local
        self._buffer_patterns = buffers
        self._round: Round | None = None
        self._has_final_model = False
        self._is_in_with_block = False
        self._is_over = False  # true once the metrics of the final model have been sent
        self._inspection: Inspection | None = None  # only under `comlad check`
        self._logged_skips: set[str] = set()  # the reasons, without their numbers

        self._communicator = find_communicator(options)
        self._cleanup = ExitStack()
        self._hooks = self._cleanup.enter_context(ExitStack())
        try:
            self._scores = Scores(model, keep_local, evaluate, warn=self._warn)
            tensors = ModelTensors(model, keep_local, buffers)
            self._state = StateKeeper(
                self._communicator,
                model,
                keep_local=keep_local,
                state=state,
                never_undo=never_undo,
                accept_changes=list(accept_changes),
                warn=self._warn,
            )
            self._communicator.connect(self._cleanup)
            self._communicator.send("join", **options)
            message = self._receive_welcome(tensors)
            welcome = message.fields
            self.device: int = welcome["device"]
            self._facts = FactReader(RunDescription(**welcome["facts"]))
            self.id: str = self._facts.description.id
            self.config: Mapping[str, Any] = RunConfig(self._facts)
            self.seed: int = welcome["seed"]
            self._directory: str | None = welcome["directory"]
            # With `comlad run`, this folder is files/RUN/DEVICE in the run's output directory.
            self._output = RunDirectory(Path(self._directory or "").parent.parent.parent)
            self._layout = Layout.from_json(welcome["layout"])
            self._is_weighted = welcome["weighs"]
            self._subsets = SubsetReader(self._communicator, is_coded=welcome["is_coded"])
            self._guards = Guards(self._communicator, self._layout)
            signs = welcome["signs"] and Signs(**welcome["signs"])
            self._sign_guard = SignGuard(signs, self._layout.parameters, self._cleanup)
            notes = NoteSender(self._communicator, message.vectors)
            tensors.check(self._layout)
            unused_copies = self._guards.require_initial_model(tensors, self._hooks)
            self._send_ready(tensors, state_signature=self._state.welcome(notes))
            self._late_weights = LateWeights(
                self._communicator,
                self._layout,
                tensors,
                notes=notes,
                directory=self._directory,
                unused_copies=unused_copies,
            )
        except BaseException as error:
            self._close(error)
            raise

    @property
    def name(self) -> str:
        """The experiment's name. The server chooses it, so use `directory` for paths instead."""
        return self._facts.description.name

    @property
    def directory(self) -> Path:
        """This device's own folder for this run, in which the script can save its files.

        It is created on first use, and is the same after a restart or a resume. All ranks of a
        device get the same path.

        Raises:
            ConfigError: The folder cannot be created.
            OSError: The run's output directory was moved or replaced.
        """
        if self._directory is None:
            problem = "run.directory needs a home directory, but this user has none"
            raise ConfigError(f"{problem}; set XDG_STATE_HOME", key="--state", code="missing")
        path = Path(self._directory)
        self._output.checked()
        with writing(path, key="--state"):
            path.mkdir(mode=0o700, parents=True, exist_ok=True)
        return path

    @property
    def rounds(self) -> int:
        """The number of rounds of the run. A slow or restarted device receives fewer."""
        return self._facts.read("run.rounds").rounds

    @property
    def device_count(self) -> int:
        """The number of devices in the run, which is also the number of data subsets."""
        return self._facts.read("run.device_count").device_count

    def _receive_welcome(self, tensors: ModelTensors) -> Message:
        message = self._communicator.receive()
        if message.event == "inspect":
            self._inspection = Inspection(self._communicator)
            self._inspection.send_inventory(tensors, message.fields["initial"])
            message = self._communicator.receive()
        return message

    def _send_ready(self, tensors: ModelTensors, state_signature: str) -> None:
        """Send the model's weights to the device."""
        layout = self._layout

        weights = self._communicator.initial_vector(layout.parameters, layout.dtype)
        self._communicator.read(ModelTensors.read_into, tensors, layout.parameters, weights)
        self._communicator.send(
            "ready",
            weights,
            has_local_tensors=bool(tensors.local),
            evaluates=self._scores.has_function,
            state_signature=state_signature,
        )

    def _warn(self, notice: Notice) -> None:
        if self._communicator.is_leader:
            where = f", round {self._round.number}" if self._round and self._round.is_open else ""
            notice = replace(notice, devices=(self.device,))
            log_notice(logger, notice.with_prefix(f"comlad: device {self.device}{where}: "))

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Round:
        """Wait for the next round, and load its global weights into the model.

        Raises:
            ConfigError: The script has set weights or buffers since `comlad.join`, which would be
                lost.
        """
        if self._round is not None and self._round.is_open:
            self._round.skip("round.send() was not called; call it at the end of the loop body")
        if self._has_final_model:
            raise StopIteration

        if self._round is None:
            self._late_weights.begin_loop(self._tensors())
        self._state.begin_loop(self._facts.seen_before_loop)
        earlier_description = self._facts.description
        message = self._state.next_task()
        while message.event == "score":
            self._score(message)
            message = self._state.next_task()
        if message.event == "evaluate":
            self._evaluate_global_model(message)
            message = self._communicator.receive()
        self._facts.update(RunDescription(**message.fields["facts"]))
        if message.event == "no-final":
            self._warn(_no_final_model_warning())
            self._scores.loaded(is_global=False)
            self._end_loop()

        is_restored = False
        if message.event == "round":
            if self._facts.description != earlier_description:
                self._require_current_setup()
            is_restored = self._state.begin_round(message.fields["number"], self._facts.description)

        weights, buffers = message.vectors
        if self._round is None:
            is_initial = message.fields.get("number") == 0 or self._facts.description.rounds == 0
            self._late_weights.require_none_lost(weights, buffers, is_initial=is_initial)

        is_global = message.fields["is_global"]
        self._has_final_model = message.event == "final"
        if message.fields["evaluate"]:
            self._load(weights, buffers)
            self._scores.evaluate(is_leader=self._communicator.is_leader)
        tensors = self._load(weights, buffers)
        self._scores.loaded(is_global=is_global)
        if self._has_final_model:
            self._end_loop()

        # Read the weights back, because a half-precision model has rounded them. The update is
        # measured from the rounded weights, so that the rounding error is not part of it.
        shapes = self._layout.parameters
        start = self._communicator.read(ModelTensors.read_rounded_into, tensors, shapes, weights)
        self._guards.begin_round(tensors, start)
        self._sign_guard.begin_round(tensors)
        if self._inspection is not None:
            self._inspection.begin_round(message.fields["number"], message.fields["varied"])
        self._round = Round(self, message.fields, start, restored=is_restored)
        self._buffers = buffers
        self._rounded_buffers = self._communicator.read(
            ModelTensors.read_rounded_into, tensors, self._layout.buffers, buffers.copy()
        )
        return self._round

    def _require_current_setup(self) -> None:
        """Leave the run before training if any rank has read an outdated fact before its loop."""
        reason = self._facts.outdated_reason() if self._facts.needs_fresh_script else None
        self._leave_if_outdated(reason)

    def _leave_if_outdated(self, own_reason: str | None) -> None:
        for reason in self._communicator.exchange(own_reason):
            if reason is not None:
                self._communicator.send("outdated", reason=reason)
                raise ComladError(reason, code="mismatch")

    def _evaluate_global_model(self, message: Message) -> None:
        """Evaluate the global model, before a round that starts from a different model."""
        self._facts.update(RunDescription(**message.fields["facts"]))
        self._load(*message.vectors)
        self._communicator.send("loaded")
        self._scores.evaluate(is_leader=self._communicator.is_leader)

    def _score(self, message: Message) -> None:
        """Evaluate the global model of the round that the script has just trained."""
        self._load(*message.vectors)
        self._scores.put_back(message.fields["metrics"])
        self._scores.evaluate(is_leader=self._communicator.is_leader)
        self._communicator.send("reply", metrics=self._scores.take())
        self._state.is_snapshot_due = message.fields["needs_snapshot"]

    def _end_loop(self) -> NoReturn:
        self._has_final_model = True
        self._hooks.close()  # the script may now pickle its model
        # An error would keep the script from saving a tensor that it changed after its last update.
        if warning := self._guards.frozen_warning(self._tensors()):
            self._warn(warning)
        if not self._is_in_with_block:  # nothing else would confirm the model
            self._close(None)
        raise StopIteration

    def _load(self, weights: Array, buffers: Array) -> ModelTensors:
        """Copy flat vectors into the model, and return its tensors."""
        tensors = self._tensors()
        self._communicator.load(tensors, self._layout.parameters, weights)
        self._communicator.load(tensors, self._layout.buffers, buffers)
        return tensors

    def report(self, metrics: Mapping[str, Any]) -> None:
        """Like `Round.report`, but after the loop and before the `with` block ends."""
        if not self._has_final_model or self._is_over:
            raise ComladError(
                "run.report() works only after the loop has finished, in the `with` block, and "
                "before run.load_best(); in the loop, use round.report()"
            )
        self._scores.report(metrics)

    def load_best(self) -> int | None:
        """Load the run's best model, after the loop and before the `with` block ends.

        This downloads the model, and waits until all devices have scored the final model. Local
        tensors keep their latest values.

        Returns:
            The number of rounds that produced the best model. If there is none, the result is None,
            and the model is unchanged.
        """
        if not self._has_final_model or self._is_over:
            raise ComladError("call run.load_best() once, after the loop and in the `with` block")
        self._is_over = True
        self._communicator.send("reply", metrics=self._scores.take(), wants_best=True)

        message = self._communicator.receive()
        if message.event != "best":
            self._warn(_no_best_model_warning())
            return None
        self._load(*message.vectors)
        return int(message.fields["rounds"])

    def __enter__(self) -> Self:
        self._is_in_with_block = True
        return self

    def __exit__(self, _: object, error: BaseException | None, __: object) -> None:
        try:
            if error is None:  # a `break` has ended the loop body early
                self._state.end_body()
            elif isinstance(error, Exception) and not isinstance(error, ComladError):
                self._state.script_raised()
        finally:
            self._close(error)

    def _close(self, error: BaseException | None) -> None:
        self._is_over = True
        with self._cleanup:
            if self._has_final_model:
                failure = None if is_clean_exit(error) else failure_of_error(error)
                self._communicator.leave(
                    error, "reply", metrics=self._scores.take(), failure=failure
                )
                return

            if error is None:
                reason = (
                    "left the loop before the run was over; let `for round in run` finish, and set "
                    "evaluation.patience to stop early"
                )
            else:
                reason = f"raised {type(error).__name__}: {error}".removesuffix(": ")
            where = "" if self._round is None else f" in round {self._round.number}"
            reason = f"the script{where} {reason}"
            self._communicator.leave(error, "error", reason=reason, failure=failure_of_error(error))

    def _tensors(self) -> ModelTensors:
        """Look up the model's tensors and check them again, since the script may change them."""
        tensors = ModelTensors(self._model, self._keep_local, self._buffer_patterns)
        tensors.check(self._layout)
        return tensors


class Round:
    """One round of a run. The model holds the global weights when the round begins.

    With [devices] overlap, it holds those of the previous round plus this device's last update.

    Attributes:
        number: The round's index, starting at 0. A slow device may skip numbers, and numbers may
            repeat after the server has restarted.
        seed: A seed from 0 to 2³¹ − 1 that depends on the experiment's seed, the device and the
            round's number. It is the same on all ranks, and if the round is repeated. The server
            knows it, so it must never determine the noise or the batches of private training.
        restored: True if comlad has just restored `state`, after a restart or to undo a round.
            Iterators over the restored objects, and values taken from them, must then be renewed.
        has_global_model: False if the round starts from a model that includes this device's own
            changes, as with overlap or some kinds of error feedback. An algorithm that needs the
            same start on all devices, such as SCAFFOLD, must refuse such a round.
        is_open: True until `send` or `skip` is called.
    """

    def __init__(self, run: Run, task: Mapping[str, Any], start: Array, *, restored: bool) -> None:
        self._run = run
        self._start: Array | None = start  # None once `send` has begun to overwrite it
        self._subsets: list[int] = task["subsets"]
        self.number: int = task["number"]
        self.seed: int = task["seed"]
        self.restored = restored
        self.has_global_model: bool = task["is_global"]
        self.is_open = True

    @property
    def subsets(self) -> list[int]:
        """The data subsets to train on: `coding.load` ascending indices below `run.device_count`.

        All ranks get the same list. Without [coding], it is `[run.device]`.
        """
        return self._run._subsets.read(self._subsets)

    def report(self, metrics: Mapping[str, Any]) -> None:
        """Report named numbers, such as the training loss.

        They are recorded as "local/NAME", and cannot select the best model or stop the run. The
        exception is a script without `evaluate=` whose model still holds the global weights: its
        numbers count as scores of the global model.
        """
        self._require_open("report")
        self._run._scores.report(metrics)

    def send(self, samples: int | None = None) -> None:
        """Send the change of the model since the round began, and the model's buffers.

        This returns immediately; the upload continues in the background. With `state` or
        `keep_local`, it begins at the end of the loop body, once the state is saved. An update that
        contains NaN or infinity is dropped with a warning.

        Args:
            samples: The size of the device's training set, which covers all of its ranks. It is
                required with [problem] weights = "samples", where it sets the device's weight. It
                may change between rounds. With 0, the device skips the round.

        Raises:
            ConfigError: The run uses [coding], but no rank has read the current `subsets`.
                Or the script has changed a frozen parameter that is not local.
        """
        self._require_open("send")
        skip_reason = None
        if self._start is None:
            skip_reason = "an earlier call of round.send() has failed"
        elif isinstance(samples, Integral) and samples == 0:
            skip_reason = "samples is 0; check how the script loads this device's training data"
        if not self._agree_to_end(skip_reason):
            return

        run = self._run
        run._leave_if_outdated(run._facts.outdated_reason())
        layout = run._layout
        check_all_ranks_joined(run._communicator)
        run._subsets.require_seen(self._subsets)
        tensors = run._tensors()
        count = self._sample_count(samples) if run._is_weighted else 0

        start = self._start
        assert start is not None
        self._start = None
        change = run._communicator.read(
            ModelTensors.subtract_from, tensors, layout.parameters, start
        )
        buffers = run._buffers.copy()
        with np.errstate(over="ignore", invalid="ignore"):
            run._communicator.read(ModelTensors.read_into, tensors, layout.buffers, buffers)
        # A buffer of a narrower type has rounded the server's values, which is not a change.
        np.copyto(buffers, run._buffers, where=~bits_differ(buffers, run._rounded_buffers))

        name = run._communicator.decide(lambda: _first_non_finite(layout, change, buffers))
        if name is not None:
            problem = (
                f"tensor {name!r} contains NaN or infinity; check this round's data, the learning "
                "rate, and the server's defense against attackers"
            )
            self._skip(Failure(FailureReason.NON_FINITE, problem))
            return
        run._communicator.check_replicas(tensors)
        if warning := run._guards.update_warning(tensors, change):
            run._warn(warning)
        frozen_warning = run._guards.frozen_warning(tensors)
        if run._inspection is None:  # `comlad check` reports it with its other findings
            run._guards.require_initial_frozen_values(tensors)
        if frozen_warning:
            run._warn(frozen_warning)
        for warning in run._sign_guard.end_round(tensors, change):
            run._warn(warning)
        accelerators = accelerators_of(tensors.by_name.values())
        self._reply(change, buffers, samples=count, accelerators=accelerators)
        run._state.is_snapshot_due = True

    def skip(self, reason: str = "") -> None:
        """End the round without an update; the server does not wait for one.

        Each distinct `reason` is logged once. The server learns it only with `share_errors`.
        """
        self._require_open("skip")
        self._agree_to_end(skip_reason=reason)

    def _agree_to_end(self, skip_reason: str | None) -> bool:
        """Return True if all ranks send an update. If any rank skips the round, all of them do."""
        reasons = self._run._communicator.exchange(skip_reason)
        skipping = [rank for rank, reason in enumerate(reasons) if reason is not None]
        if not skipping:
            return True

        reason = reasons[skipping[0]] or ""
        if len(skipping) < len(reasons):
            reason = f"rank {skipping[0]} has skipped the round: {reason}".removesuffix(": ")
        self._skip(Failure(FailureReason.SKIPPED, str(reason)))
        return False

    def _skip(self, failure: Failure) -> None:
        """Reply with a failure instead of an update.

        Warns:
            update-skipped: The script sends no update in a round, for example because its weights
                are not finite.
                Fix: If this recurs, check the device's data and the learning rate.
        """
        # A reason that differs only in a number, such as that of the round, is not a new reason.
        reason = re.sub(r"\d+", "", failure.text)
        if failure.text and reason not in self._run._logged_skips:
            self._run._logged_skips.add(reason)
            text = f"{failure.text}; the run continues without this update (repeats are not logged)"
            self._run._warn(Notice("update-skipped", text))
        self._run._state.round_failed()
        self._reply(failure=failure)

    def _reply(self, *vectors: Array, **fields: Any) -> None:
        self.is_open = False
        self._start = None
        if self._run._inspection is not None:
            self._run._inspection.end_round()
        seen_facts: Readings = {}
        for seen_by_rank in self._run._communicator.exchange(self._run._facts.seen):
            seen_facts |= seen_by_rank
        fields["seen_facts"] = seen_facts
        self._run._communicator.send("reply", *vectors, metrics=self._run._scores.take(), **fields)

    def _sample_count(self, samples: Any) -> int:
        hint = 'call round.send(samples=len(dataset)), or set problem.weights = "equal"'
        require(
            is_sample_count(samples),
            "samples",
            samples,
            f"must be {SAMPLE_COUNT_REQUIREMENT}",
            hint,
        )
        return int(samples)

    def _require_open(self, method: str) -> None:
        if not self.is_open:
            message = f"round.{method}() was called after round {self.number} had been sent"
            raise ComladError(f"{message}; call round.send() once, at the end of the loop body")


def _first_non_finite(layout: Layout, change: Array, buffers: Array) -> str | None:
    """The name of the first tensor that contains NaN or infinity, if any."""
    for name, values in (*views(layout.parameters, change), *views(layout.buffers, buffers)):
        flat = values.reshape(-1)
        if not all(np.isfinite(flat[block]).all() for block in blocks(len(flat))):
            return name
    return None


def _no_final_model_warning() -> Notice:
    """Explain why the loop ends without the final model.

    Warns:
        no-final-model-sent: The server sends no final model, so the script keeps the weights from
            its last round.
            Fix: If the script needs the final model, set `devices.final_model = true`.
    """
    return Notice(
        "no-final-model-sent",
        "the server sends no final model, because its devices.final_model is false; the model "
        "keeps the weights from this device's last round",
    )


def _no_best_model_warning() -> Notice:
    """Explain why `Run.load_best` has loaded nothing.

    Warns:
        no-best-model-sent: `run.load_best()` left the model unchanged, because the server sent no
            best model.
            Fix: Set `evaluation.minimize` or `evaluation.maximize`, and keep `devices.final_model`
            on.
    """
    return Notice(
        "no-best-model-sent",
        "the server has sent no best model, so the model is unchanged; a run selects one only with "
        "evaluation.minimize or evaluation.maximize, and sends it only with devices.final_model",
    )
