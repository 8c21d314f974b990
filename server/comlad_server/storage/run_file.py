"""The identity of a run, which is kept in run.json, in its checkpoints and in its summary.

A run gets a random id when it first starts, and keeps it whenever it is resumed. Nothing that a run
computes depends on the id.

experiment.toml has only the latest settings. The settings that training scripts can read may change
with each resume, so their history is kept together with the id. run.json also lists the restarts,
because a process may crash before it has written a checkpoint. For the dashboard, it has the facts
that only the run's own process can compute: the size of the model, and the warnings at the start.
"""

import json
import secrets
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, fields, replace
from hashlib import sha256
from pathlib import Path
from typing import Any, NamedTuple, Self

from comlad.errors import Notice
from comlad.experiment import Experiment, fixed_settings
from comlad.system.files import replacing
from comlad.wire import RUN_ID_BYTES, is_run_id
from comlad_server.coordinator import Membership
from comlad_server.records.notices import notices_from_json, notices_to_json

RUN_FILE = "run.json"


@dataclass(frozen=True, slots=True)
class ScriptPeriod:
    """The facts that the training scripts received, from one round until the next period."""

    from_round: int
    rounds: int
    device_count: int
    config: dict[str, Any]

    @classmethod
    def of(cls, experiment: Experiment, from_round: int) -> Self:
        return cls(
            from_round=from_round,
            rounds=experiment.rounds,
            device_count=experiment.devices.count,
            config=experiment.script.to_table(),
        )

    def has_same_facts(self, other: "ScriptPeriod") -> bool:
        # Compare the text, because Python considers 1, 1.0 and True equal.
        return repr(self) == repr(replace(other, from_round=self.from_round))


@dataclass(frozen=True, slots=True)
class RunInfo:
    """The facts about a run that its experiment file does not contain.

    Attributes:
        id: 32 random hexadecimal digits.
        script_history: The periods in the order of their rounds; empty without training scripts.
    """

    id: str
    script_history: tuple[ScriptPeriod, ...] = ()

    @classmethod
    def new(cls) -> Self:
        return cls(secrets.token_hex(RUN_ID_BYTES))

    @classmethod
    def from_table(cls, table: Mapping[str, Any]) -> Self | None:
        """Read the result of `to_table`; None if the table has no valid id."""
        if not is_run_id(table.get("run_id")):
            return None
        history = tuple(ScriptPeriod(**period) for period in table.get("script_history", ()))
        return cls(table["run_id"], history)

    def continued(self, experiment: Experiment, from_round: int) -> Self:
        """Record that this experiment applies from a round on. Later rounds are repeated."""
        if not experiment.uses_scripts:
            return self
        history = [period for period in self.script_history if period.from_round < from_round]
        current = ScriptPeriod.of(experiment, from_round)
        if not history or not history[-1].has_same_facts(current):
            history.append(current)
        return replace(self, script_history=tuple(history))

    def to_table(self) -> dict[str, Any]:
        """The keys that run.json, summary.json and the header of a checkpoint share."""
        table: dict[str, Any] = {"run_id": self.id}
        if self.script_history:
            table["script_history"] = [asdict(period) for period in self.script_history]
        return table


class StartFacts(NamedTuple):
    """The facts that a run finds when it starts, as keys of run.json.

    Attributes:
        parameters: Q, the number of model parameters; None if the run has not written it.
        notices: The warnings about the experiment's settings and data.
    """

    parameters: int | None = None
    notices: Sequence[Notice] = ()


def read_start_facts(directory: Path) -> StartFacts:
    """The facts in run.json; empty if the file is unreadable or lacks them."""
    with suppress(OSError, ValueError, LookupError, TypeError):
        table = json.loads((directory / RUN_FILE).read_bytes())
        return StartFacts(table["parameters"], notices_from_json(table))
    return StartFacts()


def read_run_file(directory: Path, experiment: Experiment) -> RunInfo | None:
    """Return the run that was started in a directory, if this experiment may resume it."""
    with suppress(OSError, ValueError, LookupError, TypeError):  # it is missing or damaged
        table = json.loads((directory / RUN_FILE).read_bytes())
        if table["fixed_settings_sha256"] == _settings_digest(experiment):
            return RunInfo.from_table(table)
    return None


def recorded_restarts(directory: Path, run: RunInfo) -> list[Mapping[str, int]]:
    """The restarts in run.json; empty if the file is unreadable or belongs to a different run."""
    with suppress(OSError, ValueError, LookupError, TypeError):
        table = json.loads((directory / RUN_FILE).read_bytes())
        if table["run_id"] == run.id:
            return list(table["resumed"])
    return []


def write_run_file(
    directory: Path,
    run: RunInfo,
    experiment: Experiment,
    restarts: Sequence[Mapping[str, int]],
    facts: StartFacts | None = None,
) -> None:
    """Write run.json, so that the run keeps its id even if it crashes before any checkpoint."""
    table = run.to_table() | {"fixed_settings_sha256": _settings_digest(experiment)}
    if restarts:
        table["resumed"] = restarts
    if facts is not None:
        table |= {"parameters": facts.parameters, **notices_to_json(facts.notices)}
    with replacing(directory / RUN_FILE) as file:
        file.write(json.dumps(table, indent=2).encode() + b"\n")


def _settings_digest(experiment: Experiment) -> str:
    tables = fixed_settings(experiment)
    if experiment.has_device_data:  # a run stays the same run if sites are added or retired
        for key in fields(Membership):
            tables["devices"].pop(key.name, None)
    settings = json.dumps(tables, sort_keys=True)
    return sha256(settings.encode()).hexdigest()
