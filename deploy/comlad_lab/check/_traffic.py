"""Count the bytes of one round, by passing a script's real update through each preset."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple, cast

from comlad.datasets import weights_by_samples
from comlad.estimators import StateVectors, Vector
from comlad.experiment import PRESETS, prepare, read_experiment
from comlad.lazy import LazyVector
from comlad.method import ScriptResult, ScriptUpdate, TrainedModel
from comlad.session import Simulation
from comlad_lab.check._setup import SITE_AGGREGATOR, Setup, Tables

_OWN_SETTINGS = "your experiment"
# The tables that determine the size of the messages.
_METHOD_TABLES = ("preset", "estimator", "compressor", "downlink", "step")
# The last round is counted, because the first may have to download the whole model.
_ROUNDS = 2


class Traffic(NamedTuple):
    """The message bytes of one site in one round."""

    settings: str
    up: int
    down: int


def measure_traffic(setup: Setup, initial: Path, update: ScriptResult) -> list[Traffic]:
    """Return the traffic with each preset, and with the user's own settings if there are any."""
    problem = {"kind": "external", "initial": str(initial)}
    devices = {"count": 1, "command": list(setup.command)}  # the command is not started
    run = {"rounds": _ROUNDS, "devices": devices, "problem": problem, **SITE_AGGREGATOR}
    rows = []
    for preset in PRESETS.builtin:
        up, down = _count_bytes(run | {"preset": preset}, setup.tables_directory, update)
        rows.append(Traffic(preset, up, down))

    own = {name: table for name, table in setup.tables.items() if name in _METHOD_TABLES}
    if own.keys() - {"step"}:
        own["problem"] = setup.tables["problem"] | problem
        up, down = _count_bytes(run | own, setup.tables_directory, update)
        rows.append(Traffic(_OWN_SETTINGS, up, down))
    return rows


def _count_bytes(tables: Tables, directory: Path, update: ScriptResult) -> tuple[int, int]:
    """Run the in-process engine, and return the bytes up and down in its last round."""
    prepared = prepare(read_experiment(tables, directory))
    samples = 1 if weights_by_samples(prepared.experiment.problem) else 0
    stage = cast("ScriptUpdate", prepared.method.local)
    stage.scripts[0] = _RecordedScript(update._replace(samples=samples))

    simulation = Simulation(prepared)
    records = [simulation.record(simulation.run_round()) for _ in range(_ROUNDS)]
    counts = records[-1].bytes
    return counts["up"]["message"], counts["down"]["message"]


@dataclass
class _RecordedScript:
    """A `Script` that answers every round with the same result."""

    update: ScriptResult
    initial: Vector | None = None
    has_local_tensors: bool = False
    wants_best: bool = False
    version: str = ""

    def lacks_state(self, state: StateVectors) -> bool:
        return False

    def continue_from(self, state: StateVectors) -> None:
        pass

    def start(
        self,
        round: int,
        base: bytes,
        model: LazyVector,
        buffers: Vector,
        global_model: Vector | None = None,
        *,
        subsets: Sequence[int],
        overlaps: bool = False,
    ) -> None:
        pass

    def score(self, model: Vector, buffers: Vector) -> None:
        pass

    def result(self) -> ScriptResult:
        return self.update

    def finish(self, model: Vector, buffers: Vector) -> Mapping[str, float]:
        return {}

    def send_best(self, best: TrainedModel | None) -> None:
        pass
