"""Replay a recorded run in this process, with the same missing and rejected replies."""

import json
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import islice
from pathlib import Path

from threadpoolctl import threadpool_limits

from comlad.attacks import StatefulAttack
from comlad.config import error_context, write_ids
from comlad.experiment import Experiment, Prepared, prepare, read_experiment, with_device_data
from comlad.runs import (
    Participation,
    RoundRecord,
    RunReader,
    model_sha256,
    read_participation,
    reading,
)
from comlad.session import Simulation
from comlad_deploy.scripts import running_scripts

_ATTACKER_MEMORY = (
    "the attack depends on what its process remembers of earlier rounds, which is not recorded; "
    "a replay cannot be exact if that process lost a round, or if it or the server was restarted"
)
_SCRIPT_MEMORY = (
    "a replay is exact only if the script is deterministic, and if no script with an optimizer "
    "state or a random generator has missed a round or was restarted"
)


@dataclass(frozen=True, slots=True)
class ReplayResult:
    equal: bool  # the replay produced the recorded model
    model_sha256: str
    absences: int  # the missing and rejected replies, which the replay also omitted
    changed_data: Sequence[int]  # the devices whose sample count has changed since the run
    decoding: str  # from `describe_decoding`
    limitation: str  # why this run's record may not suffice; empty if the models are equal

    def __str__(self) -> str:
        text = "in one process"
        if self.absences:
            text += f", omitting the {self.absences} missing or rejected replies"
        if self.equal:
            return f"{text}: the same model, bit for bit"
        ids = write_ids(self.changed_data)
        changed = ids and f"the sample counts of devices {ids} have changed since the run"
        different = f"{text}: A DIFFERENT MODEL, sha256 {self.model_sha256}"
        return "; ".join(filter(None, [different, self.decoding, changed, self.limitation]))


def replay_run(run: RunReader, data: str | None) -> ReplayResult:
    """Replay a run whose rounds have all been read; `data` is the value of --data."""
    with error_context(f"{run.directory / 'experiment.toml'}:"):
        prepared = prepare(read_experiment(run.experiment, run.directory.absolute()))
    experiment = prepared.experiment
    totals = run.totals
    file = run.directory / "rounds.jsonl"
    participation = participation_in(file, totals.devices, totals.rounds)
    if data is not None:
        prepared = with_recorded_data(prepared, data, participation)
    # The number of BLAS threads affects floating-point rounding.
    with threadpool_limits(1), running_scripts(prepared):
        simulation = Simulation(prepared, participation=participation)
        failed = [t for t in range(totals.rounds) if simulation.run_round().outcome.decode_failed]
    recorded = undecoded_in(file, totals.rounds) if totals.decode_failed else []
    decoding = describe_decoding(recorded, failed)
    model = model_sha256(simulation.session.state.model, simulation.session.state.buffers)
    claims = {claim for each in participation for claim in each.samples.items()}
    counts = dict(enumerate(prepared.all_data.train.get("sizes", ())))
    counts = counts or dict(simulation.session.roster.samples)  # those that scripts have sent
    changed = {i for i, samples in claims if samples != counts.get(i, samples)}
    absences = totals.faults["missing"] + totals.faults["rejected"]
    equal = model == run.ended()["model_sha256"]
    was_networked = any(each.was_networked for each in participation)
    limitation = ""
    if not equal and experiment.uses_scripts:
        limitation = _SCRIPT_MEMORY
    elif not equal and was_networked and attackers_have_state(experiment):
        limitation = _ATTACKER_MEMORY
    return ReplayResult(equal, model, absences, sorted(changed), decoding, limitation)


def attackers_have_state(experiment: Experiment) -> bool:
    """Return True if attackers have their own state, or simulate that of the honest devices."""
    is_omniscient = getattr(experiment.attack, "uses_honest_vectors", False)
    simulates = is_omniscient and experiment.device_state.on_devices
    return isinstance(experiment.attack, StatefulAttack) or bool(simulates)


def with_recorded_data(
    prepared: Prepared, source: str, participation: Sequence[Participation]
) -> Prepared:
    """Load the data of the devices with an accepted reply; the others may never have connected."""
    count = prepared.experiment.devices.count
    devices = {device for each in participation for device in each.accepted(count)}
    reporting = frozenset(device for each in participation for device in each.held_out) & devices
    is_omniscient = getattr(prepared.experiment.attack, "uses_honest_vectors", False)
    return with_device_data(prepared, source, reporting, None if is_omniscient else sorted(devices))


def participation_in(file: Path, devices: int, rounds: int) -> tuple[Participation, ...]:
    """Read the participation of the first rounds; raises ConfigError if the file has fewer."""
    with reading(file), error_context(f"{file}:"), file.open(encoding="utf-8") as lines:
        return read_participation(lines, devices, rounds)


def undecoded_in(file: Path, rounds: int) -> list[int]:
    with reading(file), file.open(encoding="utf-8") as lines:
        records = (RoundRecord.from_json(json.loads(line)) for line in islice(lines, rounds))
        return [record.round for record in records if record.decode_failed]


def describe_decoding(recorded: Sequence[int], replayed: Sequence[int]) -> str:
    """Compare the undecoded rounds of a run and its replay; empty if they are the same."""
    differences = {
        "the replay decoded rounds {}, but the original run did not": {*recorded} - {*replayed},
        "the original run decoded rounds {}, but the replay did not": {*replayed} - {*recorded},
    }
    return "; ".join(text.format(write_ids(sorted(of))) for text, of in differences.items() if of)
