"""Find the devices' states for a resumed run, and warn if they are missing.

An in-process run stores the states in its checkpoints. Device processes save them to their own
files. Neither engine reads the states of the other.
"""

import logging
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from comlad.errors import Notice, log_notice
from comlad.experiment.experiment import Experiment, ExternalAttack
from comlad_cli.engines.replay import attackers_have_state
from comlad_deploy.launch import device_processes
from comlad_device.storage.state_files import has_saved_checkpoint
from comlad_server.records.checkpoint_format import DEVICE_STATES, list_checkpoints
from comlad_server.setup.prepared import PreparedRun
from comlad_server.storage.checkpoints import Checkpoint
from comlad_server.storage.output_directory import summary_in

logger = logging.getLogger(__name__)


class ResumePoint(NamedTuple):
    """The point from which device processes resume a run."""

    checkpoint: Path | None  # None selects the newest one
    has_states: bool


def state_directory(experiment: Experiment, out: Path) -> Path | None:
    """The directory for the states of device processes; None if the server can restore them all."""
    if experiment.device_state.has_script or _has_private_state(experiment):
        return out.absolute() / DEVICE_STATES
    return None


def networked_resume(
    prepared: PreparedRun, out: Path, found: Checkpoint, per_process: int, *, chosen: Path | None
) -> ResumePoint:
    """Select the newest checkpoint for which all device processes have saved their states.

    If all processes were killed during a checkpoint, only the server may have completed it.

    Args:
        found: The checkpoint that the user has `chosen`, or otherwise the newest one.
    """
    experiment = prepared.experiment
    parent = state_directory(experiment, out)
    if parent is None:
        return ResumePoint(chosen, has_states=True)
    is_inprocess = bool(found.snapshot.device_states())  # any files are then outdated
    if is_inprocess or found.run is None:
        return ResumePoint(chosen, has_states=False)
    if experiment.device_state.has_script:  # a script reports a lost state itself
        return ResumePoint(chosen, has_states=parent.exists())

    honest, byzantine = device_processes(experiment, per_process)
    groups = honest if isinstance(experiment.attack, ExternalAttack) else honest + byzantine
    run_id = found.run.id

    def is_saved(round: int) -> bool:
        return all(has_saved_checkpoint(parent, run_id, ids, round) for ids in groups)

    if is_saved(found.snapshot.round):
        return ResumePoint(chosen, has_states=True)
    summary = summary_in(out)
    is_finished = summary and summary.stopped is None  # its rounds must not be replaced
    if chosen is None and not is_finished:
        for path in list_checkpoints(parent.parent):
            round = int(path.stem.removeprefix("round-"))
            if is_saved(round):
                return ResumePoint(path, has_states=True)
    return ResumePoint(chosen, has_states=False)


def has_states_on_hosts(
    experiment: Experiment, out: Path, found: Checkpoint, hosts: Sequence[str]
) -> bool:
    """Return True if the devices resume on the hosts on which they have saved their states.

    Such devices save after every round. The server reports any state that a host has lost since.
    """
    from comlad_deploy.hosts.run import has_same_placement  # most runs need not load cryptography

    is_inprocess = bool(found.snapshot.device_states())
    return not is_inprocess and has_same_placement(experiment, hosts, out)


def warn_of_lost_states(prepared: PreparedRun, round: int) -> None:
    """Warn if a run that resumes without its devices' states may give a different model.

    Warns:
        resumed-without-device-states: A run was resumed without its devices' states, so the model
            may differ from that of an uninterrupted run.
            Fix: Resume with the same --engine, --hosts and --per-process. Large states are kept
            only for unfinished runs.
    """
    experiment = prepared.experiment
    if not _has_private_state(experiment) or not 0 < round < experiment.rounds:
        return

    notice = Notice(
        "resumed-without-device-states",
        f"resumed after {round} rounds without the devices' state, so the model may differ from "
        "an uninterrupted run; resume only unfinished runs, with the same --engine, --hosts and "
        "--per-process",
    )
    log_notice(logger, notice)


def _has_private_state(experiment: Experiment) -> bool:
    """Return True if devices have state that the server cannot restore, apart from a script's."""
    state = experiment.device_state
    if experiment.devices.byzantine_count and attackers_have_state(experiment):
        return True
    if state.has_optimizer:
        return True
    return not state.has_script and (state.overlaps or not state.is_recoverable)
