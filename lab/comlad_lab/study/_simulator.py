"""The `simulator` table, with which a variant of a study replaces comlad's training loop."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any, Protocol, runtime_checkable

from comlad.config import (
    error_context,
    is_reference,
    load_references,
    loaded_function,
    read_fields,
    require,
)
from comlad.errors import ConfigError
from comlad.experiment import Experiment, read_experiment
from comlad_lab.study._run_result import RunResult
from comlad_server.setup import PreparedRun


@runtime_checkable
class Simulator(Protocol):
    """A custom training loop, for a baseline that comlad's rounds cannot express.

    A simulator is a dataclass whose fields are the other keys of the `simulator` table.
    """

    def check(self, experiment: Experiment) -> None:
        """Raise ConfigError if the experiment has a setting that the simulator would ignore."""

    def warnings(self) -> list[str]:
        """The warnings to log before the study starts."""

    def __call__(self, prepared: PreparedRun) -> RunResult:
        """Train, and return the curves and totals. The study adds the library versions."""


def read_variant(
    tables: Mapping[str, Any], directory: Path, engine: str
) -> tuple[Experiment, Simulator | None]:
    """Read the experiment of a variant, and its simulator if it has one.

    Raises:
        ConfigError: The tables are invalid, or the simulator does not support the experiment.
    """
    experiment_tables = dict(tables)
    table = experiment_tables.pop("simulator", None)
    experiment = read_experiment(experiment_tables, directory)
    if table is None:
        return experiment, None

    names_class = isinstance(table, Mapping) and is_reference(table.get("kind"))
    form_requirement = 'must be a table such as { kind = "FILE.py:CLASS" }'
    require(names_class, "simulator", table, form_requirement, code="wrong-type")

    with error_context("[simulator]"):
        if engine != "inprocess":
            raise ConfigError('requires engine = "inprocess"', code="conflict")
        parameters = load_references(table, directory)
        simulator_class: Any = loaded_function(parameters.pop("kind"))  # a class is callable too
        class_requirement = "must name a class with the methods check, warnings and __call__"
        require(
            issubclass(simulator_class, Simulator),
            "kind",
            table["kind"],
            class_requirement,
            code="wrong-type",
        )
        simulator: Simulator = read_fields(simulator_class, parameters)
        simulator.check(experiment)
    return experiment, simulator
