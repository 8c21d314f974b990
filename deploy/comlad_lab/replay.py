"""Repeat a recorded run in this process, with the same missing and rejected replies."""

import json
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import islice
from pathlib import Path

from threadpoolctl import threadpool_limits

from comlad.config import error_context, write_ids
from comlad.experiment import Prepared, prepare, read_experiment, with_device_data
from comlad.runs import (
    Participation,
    RoundRecord,
    RunReader,
    model_sha256,
    read_participation,
    reading,
)
from comlad.session import Simulation

__all__ = [
    "Replay",
    "describe_decoding",
    "participation_in",
    "replay_run",
    "undecoded_in",
    "with_recorded_data",
]


@dataclass(frozen=True, slots=True)
class Replay:
    """Result of repeating a run in this process.

    Args:
        equal: Whether both runs gave the same model.
        model_sha256: Digest of the repeated run's model.
        absences: Number of missing and rejected replies, which the repeated run left out too.
        changed_data: Ids of devices that claimed another number of samples in some round than the
            repeated run had: their data has changed, or they did not always report.
        decoding: From `describe_decoding`.
    """

    equal: bool
    model_sha256: str
    absences: int
    changed_data: Sequence[int] = ()
    decoding: str = ""


def replay_run(run: RunReader, data: str | None) -> Replay:
    """Repeat the rounds of a run that was read to its end.

    Args:
        run: It may have been stopped before its last round.
        data: The devices' own data, as in `with_device_data`.

    Raises:
        ConfigError: Its files are incomplete, or its attack is a separate program.
    """
    with error_context(f"{run.directory / 'experiment.toml'}:"):
        prepared = prepare(read_experiment(run.experiment, run.directory.absolute()))
    totals, file = run.totals, run.directory / "rounds.jsonl"
    participation = participation_in(file, totals.devices, totals.rounds)
    if data is not None:
        prepared = with_recorded_data(prepared, data, participation)
    with threadpool_limits(1):  # the number of BLAS threads changes the last bits
        simulation = Simulation(prepared, participation=participation)
        failed = [t for t in range(totals.rounds) if simulation.run_round().outcome.decode_failed]
    recorded = undecoded_in(file, totals.rounds) if totals.decode_failed else []
    decoding = describe_decoding(recorded, failed)
    model = model_sha256(simulation.session.state.model)
    claims = {claim for each in participation for claim in each.samples.items()}
    changed = {i for i, samples in claims if samples != prepared.all_data.train["sizes"][i]}
    absences = totals.faults["missing"] + totals.faults["rejected"]
    return Replay(model == run.ended()["model_sha256"], model, absences, sorted(changed), decoding)


def with_recorded_data(
    prepared: Prepared, source: str, participation: Sequence[Participation]
) -> Prepared:
    """Add the devices' own samples, to repeat a recorded run.

    The data of devices without an accepted reply need not exist: nobody may have taken their seats.
    """
    count = prepared.experiment.devices.count
    devices = {device for each in participation for device in each.accepted(count)}
    reporting = frozenset(device for each in participation for device in each.held_out) & devices
    is_omniscient = getattr(prepared.experiment.attack, "uses_honest_vectors", False)
    return with_device_data(prepared, source, reporting, None if is_omniscient else sorted(devices))


def participation_in(file: Path, devices: int, rounds: int) -> tuple[Participation, ...]:
    """The participation of the first rounds in a file; raises ConfigError if it has not all."""
    with reading(file), error_context(f"{file}:"), file.open(encoding="utf-8") as lines:
        return read_participation(lines, devices, rounds)


def undecoded_in(file: Path, rounds: int) -> list[int]:
    """Those of the first rounds in a rounds.jsonl whose gradient code could not be decoded."""
    with reading(file), file.open(encoding="utf-8") as lines:
        records = (RoundRecord.from_json(json.loads(line)) for line in islice(lines, rounds))
        return [record.round for record in records if record.decode_failed]


def describe_decoding(recorded: Sequence[int], repeated: Sequence[int]) -> str:
    """Name the rounds that only one of two runs decoded, given the undecoded ones; else empty."""
    differences = {
        "the repetition decodes rounds {}, which the run did not": {*recorded} - {*repeated},
        "the run decoded rounds {}, which the repetition does not": {*repeated} - {*recorded},
    }
    return "; ".join(text.format(write_ids(sorted(of))) for text, of in differences.items() if of)
