"""Start the devices' training scripts on this machine, and decide what their failures mean."""

import logging
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, cast

from comlad.algorithms.estimators import Vector
from comlad.config.arguments import describe_devices
from comlad.errors import Notice, RoundError, log_notice
from comlad.experiment.experiment import Experiment
from comlad.rng import device_key
from comlad.rounds.stages.scripts import ScriptResult, ScriptUpdate
from comlad.system.watchdog import watchdog
from comlad_deploy.gpus import gpu_variables
from comlad_deploy.local import local_gpus, script_environment
from comlad_deploy.subprocesses import STDERR
from comlad_device.launcher.process import ScriptError, ScriptProcess, UnconfirmedModelError
from comlad_device.script.notes import ScriptNotes
from comlad_device.script.run_description import RunDescription
from comlad_server.records.events.script_versions import describe_versions
from comlad_server.records.script_period import ScriptPeriod
from comlad_server.setup.prepared import PreparedRun
from comlad_server.storage.run_file import RunInfo

logger = logging.getLogger(__name__)

JOIN_WARNING_S = 60.0


class ScriptFailures:
    """Decides whether a run continues after a device's script has failed.

    Args:
        experiment: Determines how many devices the run needs.
        strict: Whether every failure ends the run. Studies set this, because they must not compare
            runs with different sets of devices.
    """

    def __init__(self, experiment: Experiment, strict: bool) -> None:
        self._experiment = experiment
        self.is_strict = strict
        self.devices: set[int] = set()  # those whose script has failed

    def is_awaited(self, device: int) -> bool:
        """Return True if the run would wait forever for a failed script, which nobody restarts."""
        return device in self._experiment.devices.indispensable

    def tolerates(self, device: int, reason: str) -> bool:
        """Record a failure. If enough devices remain, log a warning and return True."""
        devices = self._experiment.devices
        is_new = device not in self.devices
        self.devices.add(device)

        remaining = devices.member_count - len(self.devices)
        tolerated = devices.tolerated
        # With missing = "fault", each absent device uses up one of the tolerated Byzantine devices.
        if devices.missing == "fault":
            tolerated = max(tolerated - len(self.devices), 0)

        required = max(devices.required_replies, 2 * tolerated + 1)
        if self.is_strict or remaining < required or self.is_awaited(device):
            return False
        if self._experiment.aggregator.shortfall(remaining, tolerated):
            return False

        if is_new:
            notice = Notice("script-failed", f"{reason}; the run continues without this device")
            log_notice(logger, notice)
        return True


@contextmanager
def running_scripts(
    prepared: PreparedRun,
    check_signals: Callable[[], None] = lambda: None,
    *,
    strict: bool = False,
    run: RunInfo | None = None,
    state: Path | None = None,
    files_home: Path | None = None,
) -> Iterator[None]:
    """Start the script of each device, if the experiment has one, and end them all afterwards.

    Args:
        check_signals: Called while a script is awaited; it may raise an exception to end the run.
        strict: End the run if a script fails, even if enough devices remain.
        run: The run that the scripts join, with the facts of its last period (default: a new run).
        state: The directory for the values that the scripts never undo (default: not saved).
        files_home: The directory that contains each `run.directory` (default: a temporary one).

    Raises:
        ScriptError: A script failed before the first round, or an honest script after the last
            round. With `strict`, a failure in any round raises it too.
    """
    experiment = prepared.experiment
    stage = prepared.method.local
    if not isinstance(stage, ScriptUpdate):
        yield
        return

    run = run or RunInfo.new().continued(experiment, from_round=0)
    description = _description_of(experiment, run.id, run.script_history[-1])
    failures = ScriptFailures(experiment, strict=strict)
    scripts: dict[int, _Script] = {}
    with ExitStack() as stack:
        if files_home is None:
            files_home = Path(stack.enter_context(TemporaryDirectory(prefix="comlad-")))
        watchdog_variables = stack.enter_context(watchdog())
        gpus = local_gpus(experiment)
        members = experiment.devices.members
        for position, device in enumerate(members):
            variables = watchdog_variables | gpu_variables(gpus, position, len(members))
            script = _Script(prepared, device, failures, check_signals, variables)
            scripts[device] = script
            stack.callback(script.stop, "the run has stopped")

        for device, script in scripts.items():
            with _naming_device(device):
                script.join_options()
                key = device_key(experiment.seed, device)
                script.welcome(
                    stage,
                    device,
                    key,
                    description,
                    notes=ScriptNotes(state, run.id, device),
                    files_home=files_home,
                    evaluation_every=experiment.evaluation.every or 1,
                    signs=prepared.script_signs,
                )
        stage.scripts.update(scripts)
        if warning := describe_versions(stage.script_versions(), experiment.devices):
            log_notice(logger, replace(warning, devices=()))

        yield

        for device, script in scripts.items():
            if not script.has_final_model:  # the exit stack stops this script
                continue
            if device in experiment.byzantine and not experiment.devices.redraw:
                script.wait_as_attacker()
            else:
                with _naming_device(device):
                    script.wait()


def begin_period(prepared: PreparedRun, run_id: str, period: ScriptPeriod) -> None:
    """Give the running scripts the facts that the recorded run received after a resume."""
    stage = cast("ScriptUpdate", prepared.method.local)
    description = _description_of(prepared.experiment, run_id, period)
    for script in stage.scripts.values():
        cast("ScriptProcess", script).update_description(description)


def _description_of(experiment: Experiment, run_id: str, period: ScriptPeriod) -> RunDescription:
    return RunDescription(
        id=run_id,
        name=experiment.name,
        rounds=period.rounds,
        device_count=period.device_count,
        config=period.config,
    )


@contextmanager
def _naming_device(device: int) -> Iterator[None]:
    """Add the device ID to the message of a ScriptError that the block raises."""
    try:
        yield
    except ScriptError as error:
        raise ScriptError(f"device {device} failed: {error}") from error


class LocalScript(ScriptProcess):
    """A script that this process runs without a device process. `options` are passed to `Popen`.

    The script has its own process group. Ctrl-C then reaches only this process, which saves its
    results first, and `stop` also ends the script's children.
    """

    def __init__(
        self, command: Sequence[str], variables: Mapping[str, str], **options: Any
    ) -> None:
        self._warn_at = time.monotonic() + JOIN_WARNING_S
        self._name = f"device {variables.get('COMLAD_DEVICE', 0)}"
        super().__init__(command, variables, stdin=subprocess.DEVNULL, in_own_group=True, **options)

    def _still_waiting(self) -> None:
        """Warn if the script is slow to start.

        Warns:
            script-not-joined: A script has been running for a minute or more without calling
                `comlad.join`.
                Fix: Wait if it is still loading. Otherwise, read its output with
                `comlad check --verbose`.
        """
        if self._channel is None and time.monotonic() > self._warn_at:
            self._warn_at = time.monotonic() + JOIN_WARNING_S
            text = (
                f"still waiting for {self._name} to call comlad.join; comlad check --verbose shows "
                "the script's output"
            )
            log_notice(logger, Notice("script-not-joined", text))


class _Script(LocalScript):
    """A script whose failure is reported when a round needs its result."""

    def __init__(
        self,
        prepared: PreparedRun,
        device: int,
        failures: ScriptFailures,
        check_signals: Callable[[], None],
        variables: dict[str, str],
    ) -> None:
        self._check_signals = check_signals
        self._device = device
        self._failures = failures
        devices = prepared.experiment.devices
        super().__init__(
            devices.command or (),
            script_environment(prepared.experiment, device) | variables,
            stdout=STDERR,
            cwd=devices.directory,
        )

    def _still_waiting(self) -> None:
        self._check_signals()
        super()._still_waiting()

    def finish(self, model: Vector, buffers: Vector) -> Mapping[str, float]:
        try:
            return super().finish(model, buffers)
        except UnconfirmedModelError:  # `wait` reports the failure once the results are written
            return {}

    def result(self) -> ScriptResult:
        result = super().result()
        if self.failure.done():
            reason = f"device {self._device} failed: {self.failure.result()}"
            if self._failures.is_strict:  # a study repeats such a run instead of caching it
                raise ScriptError(reason)
            if not self._failures.tolerates(self._device, reason):
                raise RoundError(reason, code="too-few-replies")
        return result


def unfinished_script_notice(devices: tuple[int, ...]) -> Notice:
    """The warning about a script that is stopped after its run, locally or on a host.

    Warns:
        unfinished-script-stopped: A training script was stopped, because it was still running when
            the wait after the last round ended.
            Fix: List slow devices in `devices.always_await`.
    """
    problem = f"stopping the unfinished script of {describe_devices(devices)}"
    fix = "if a script needs more time after the last round, list it in devices.always_await"
    return Notice("unfinished-script-stopped", f"{problem}; {fix}", devices)
