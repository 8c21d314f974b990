"""Replay a recorded run in this process, with the same missing and rejected replies."""

import logging
import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import islice
from pathlib import Path

from threadpoolctl import threadpool_limits

from comlad.algorithms.attacks import (
    AttackCapabilities,
    StatefulAttack,
    closing_attack,
    runs_program,
)
from comlad.config.arguments import describe_devices, format_ids
from comlad.config.checks import error_context
from comlad.config.saved import RESOLVED_FILE, read_saved_tables, was_edited
from comlad.errors import ConfigError, Notice, log_notice
from comlad.experiment.experiment import Experiment, ExternalAttack
from comlad.experiment.toml_tables import read_experiment
from comlad.rounds.predicted_uplink import tracks_aggregator
from comlad_cli.engines.inprocess.simulation import Simulation
from comlad_deploy.scripts import begin_period, running_scripts
from comlad_device.launcher.process import OutdatedScriptError
from comlad_server.records.reader import RunReader, translate_read_errors
from comlad_server.records.round_record import (
    Participation,
    RoundRecord,
    model_sha256,
    read_participation,
)
from comlad_server.setup.prepare import prepare
from comlad_server.setup.prepared import PreparedRun
from comlad_server.storage.run_file import RunInfo, read_secret_key

logger = logging.getLogger(__name__)

_LIMITATION = (
    "a replay cannot be exact if a script or an attacker is not deterministic, or if one that "
    "remembers earlier rounds has missed a round or was restarted"
)
_CONDITIONS = 'see "Replay a run" in docs/guides/failures.md'
# A smaller relative difference between two norms may be the result of floating-point rounding.
_NORM_TOLERANCE = 1e-4


@dataclass(frozen=True, slots=True)
class ReplayResult:
    """The comparison of a replay with its recorded run. `str` explains it in one line.

    Attributes:
        equal: Whether the replay produced exactly the recorded model.
        model_sha256: The digest of the model that the replay produced.
        absences: The number of missing and rejected replies, which the replay also omitted.
        decoding: A sentence about the rounds that only one of the two runs could decode, or "".
        divergence: A sentence about the first update norms that differ from the record, or "".
        limitation: A sentence about why this run may not be exactly replayable, or "".
    """

    equal: bool
    model_sha256: str
    absences: int
    decoding: str
    divergence: str
    limitation: str

    @property
    def is_exact(self) -> bool:
        """True if both the model and the measured update norms agree with the record."""
        return self.equal and not self.divergence

    def __str__(self) -> str:
        text = "in one process"
        if self.absences:
            text += f", omitting the {self.absences} missing or rejected replies"
        if self.is_exact:
            return f"{text}: the same model, bit for bit"

        # A defense may remove two different attacks completely, and so give the same model.
        outcome = "the same model, but from DIFFERENT UPDATES"
        if not self.equal:
            outcome = f"A DIFFERENT MODEL, sha256 {self.model_sha256}"
        parts = [f"{text}: {outcome}", self.decoding, self.divergence, self.limitation, _CONDITIONS]
        return "; ".join(part for part in parts if part)


@dataclass(frozen=True, slots=True)
class _ReplayedRounds:
    """The simulation after its last round, and the measurements of its rounds.

    Attributes:
        undecoded: The rounds in which decoding failed.
        norms: For each round, the norm of each device's update; empty if it was not measured.
    """

    simulation: Simulation
    undecoded: Sequence[int]
    norms: Sequence[Mapping[int, float]]


def replay_run(run: RunReader) -> ReplayResult:
    """Replay a finished run, and compare the resulting model with the recorded one.

    Args:
        run: A reader that has already read all rounds, so that its totals are complete.

    Warns:
        experiment-edited: A run's `experiment.toml` was edited afterwards, and the replay ignores
            the edits.
            Fix: No action is needed. To try the edits, pass the file to `comlad run`.
    """
    totals = run.totals
    file = run.directory / "rounds.jsonl"
    participation = participation_in(file, totals.devices, totals.rounds)
    if was_edited(run.directory):
        problem = f"{run.directory / 'experiment.toml'} was changed after the run"
        text = f"{problem}; the replay uses the settings in {RESOLVED_FILE}"
        log_notice(logger, Notice("experiment-edited", text))
    with error_context(f"the settings of {run.directory}:"):
        experiment = read_experiment(read_saved_tables(run.directory), run.directory.absolute())
        experiment = experiment.with_model_kept_in(run.directory)
        check_replayable(experiment)
        prepared = prepare(with_former_members(experiment, participation))
    if experiment.uses_scripts and experiment.devices.command is None:
        message = (
            "the run has not recorded the command of its scripts; set devices.command in its "
            "experiment file, and use comlad run EXPERIMENT.toml --engine inprocess "
            f"--replay {file}"
        )
        raise ConfigError(message, key="devices.command", code="missing")

    recorded_run = RunInfo.of_summary(run.final_summary())
    recorded_run = replace(recorded_run, secret_key=read_secret_key(run.directory))
    try:
        replayed = _replay_rounds(prepared, participation, recorded_run)
    except OutdatedScriptError as error:
        message = f"cannot replay a run whose settings changed when it was resumed: {error}"
        raise ConfigError(message, key="--replay", code="conflict") from error

    recorded_undecoded = undecoded_in(file, totals.rounds) if totals.decode_failed else []
    state = replayed.simulation.session.state
    digest = model_sha256(state.model, state.buffers)
    equal = digest == run.final_summary().model_sha256
    divergence = _describe_divergence(file, replayed.norms)
    limitation = ""
    if (divergence or not equal) and _has_unrecorded_state(experiment, file, totals.rounds):
        limitation = _LIMITATION
    return ReplayResult(
        equal=equal,
        model_sha256=digest,
        absences=totals.faults["missing"] + totals.faults["rejected"],
        decoding=describe_decoding(recorded_undecoded, replayed.undecoded),
        divergence=divergence,
        limitation=limitation,
    )


def _replay_rounds(
    prepared: PreparedRun, participation: Sequence[Participation], recorded_run: RunInfo
) -> _ReplayedRounds:
    # The replay has its own id, so that a script does not overwrite the files of the original.
    replay = RunInfo.new().continued(prepared.experiment, from_round=0)
    if recorded_run.script_history:
        replay = replace(replay, script_history=recorded_run.script_history[:1])
    periods = {period.from_round: period for period in recorded_run.script_history}

    undecoded = []
    norms = []
    # The number of BLAS threads affects floating-point rounding.
    with (
        threadpool_limits(1),
        running_scripts(prepared, run=replay),
        closing_attack(prepared.experiment.attack),
    ):
        simulation = Simulation(
            prepared, participation=participation, secret_key=recorded_run.secret_key
        )
        for round in range(len(participation)):
            if round in periods:
                begin_period(prepared, replay.id, periods[round])
            outcome = simulation.run_round().outcome
            norms.append(outcome.norms)
            if outcome.decode_failed:
                undecoded.append(round)
    return _ReplayedRounds(simulation, undecoded, norms)


def _describe_divergence(file: Path, replayed_norms: Sequence[Mapping[int, float]]) -> str:
    """Name the first round and the devices whose update norms differ from those in rounds.jsonl.

    A round is compared only if both runs have measured it. Return "" if no norm differs.
    """
    records = _first_records(file, len(replayed_norms))
    for record, replayed in zip(records, replayed_norms, strict=False):
        devices = _devices_with_different_norms(record.replies.get("norm", ()), replayed)
        if devices:
            names = describe_devices(devices)
            return f"the update norms first differ in round {record.round}, for {names}"
    return ""


def _devices_with_different_norms(
    recorded: Sequence[float | None], replayed: Mapping[int, float]
) -> list[int]:
    devices = []
    for device, norm in enumerate(recorded):
        if norm is None or device not in replayed:
            continue
        if not math.isclose(norm, replayed[device], rel_tol=_NORM_TOLERANCE):
            devices.append(device)
    return devices


def _has_unrecorded_state(experiment: Experiment, file: Path, rounds: int) -> bool:
    """Return True if the recorded files may not suffice for an exact replay."""
    if experiment.uses_scripts or runs_program(experiment.attack):
        return True
    was_networked = any(record.was_networked for record in _first_records(file, rounds))
    return was_networked and attackers_have_state(experiment)


def attackers_have_state(experiment: Experiment) -> bool:
    """Return True if attackers have their own state, or simulate that of the honest devices."""
    is_omniscient = AttackCapabilities.of(experiment.attack).uses_honest_vectors
    simulates = is_omniscient and experiment.device_state.on_devices
    uses_uplink = AttackCapabilities.of(experiment.attack).uses_uplink
    predicts = uses_uplink and experiment.device_state.is_stateful
    has_own_state = isinstance(experiment.attack, StatefulAttack)
    return has_own_state or tracks_aggregator(experiment.attack) or bool(simulates or predicts)


def check_replayable(experiment: Experiment) -> None:
    """Raise ConfigError if the experiment has an attacker that a replay cannot simulate."""
    if isinstance(experiment.attack, ExternalAttack):
        problem = "a replay cannot simulate the external attacker of [attack] command"
        raise ConfigError(f"{problem}; remove --replay", key="attack.command", code="conflict")


def with_former_members(
    experiment: Experiment, participation: Sequence[Participation]
) -> Experiment:
    """Bring back the devices that retired during a recorded run, which its replay has to run."""
    first = participation[0].membership if participation else None
    if first is None or first.retired == experiment.devices.retired:
        return experiment
    return experiment.with_device_keys(retired=first.retired)


def participation_in(file: Path, devices: int, rounds: int) -> tuple[Participation, ...]:
    """Read from rounds.jsonl which devices took part in each of the first `rounds` rounds.

    Raises:
        ConfigError: The file is unreadable or has fewer rounds.
    """
    with (
        translate_read_errors(file),
        error_context(f"{file}:"),
        file.open(encoding="utf-8") as lines,
    ):
        return read_participation(lines, devices, rounds)


def undecoded_in(file: Path, rounds: int) -> list[int]:
    """The rounds in which decoding failed, among the first `rounds` lines of rounds.jsonl."""
    return [record.round for record in _first_records(file, rounds) if record.decode_failed]


def _first_records(file: Path, rounds: int) -> Iterator[RoundRecord]:
    with translate_read_errors(file), file.open(encoding="utf-8") as lines:
        for line in islice(lines, rounds):
            yield RoundRecord.from_text(line, with_device_bytes=False)


def describe_decoding(recorded: Sequence[int], replayed: Sequence[int]) -> str:
    """Describe the rounds that only one of a run and its replay could decode, or return "".

    Args:
        recorded: The rounds in which decoding failed in the original run.
        replayed: The rounds in which decoding failed in the replay.
    """
    if differing := set(recorded) ^ set(replayed):
        return (
            f"rounds that only the run or only its replay decoded: {format_ids(sorted(differing))}"
        )
    return ""
