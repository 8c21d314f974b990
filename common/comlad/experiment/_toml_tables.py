"""Read an experiment from the tables of its TOML file, and write it back."""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass, fields, replace
from pathlib import Path, PurePath
from typing import Any, Protocol, TypeVar, runtime_checkable

from comlad.aggregation import AGGREGATORS, Aggregation
from comlad.attacks import ATTACKS, Attack
from comlad.coding import CODINGS
from comlad.compression import COMPRESSORS, Compressor, chain_compressors, chain_stages
from comlad.config import (
    Registry,
    error_context,
    invalid,
    load_parts,
    parse_assignment,
    read_fields,
    read_toml,
    referenced_files,
    unknown,
    with_assignments,
    without_directories,
    write_fields,
)
from comlad.errors import ConfigError
from comlad.estimators import ESTIMATORS
from comlad.experiment._audit_table import Audit, with_audit_defaults
from comlad.experiment._devices import Devices, Downlink, Local, Sampling
from comlad.experiment._evaluation import Evaluation
from comlad.experiment._exchange import Exchange, with_exchange
from comlad.experiment._experiment import Command, Experiment
from comlad.experiment._privacy_table import Privacy
from comlad.problems import PROBLEMS, Pretrained
from comlad.steps import STEPS

T = TypeVar("T")

# For each table: the registry that has its kinds, and the default `kind` (None: it is required).
_PARTS: dict[str, tuple[Registry[Any], str | None]] = {
    "problem": (PROBLEMS, None),
    "coding": (CODINGS, "cyclic"),
    "estimator": (ESTIMATORS, "plain"),
    "compressor": (COMPRESSORS, "identity"),
    "aggregator": (AGGREGATORS, "mean"),
    "attack": (ATTACKS, None),
    "step": (STEPS, "sgd"),
}
_TABLES = (
    *("devices", "sampling", "local", "exchange", "downlink", "evaluation", "audit", "privacy"),
    *_PARTS,
)


@dataclass(frozen=True)
class _TopLevelKeys:
    rounds: int
    name: str = "experiment"
    seed: int = 0
    start_from: str | None = None


@runtime_checkable
class _HasPaths(Protocol):
    def resolve_paths(self, directory: PurePath) -> Any: ...


def read_experiment_file(path: Path, assignments: Iterable[str] = ()) -> Experiment:
    """Read an experiment from a TOML file.

    Args:
        path: The file.
        assignments: `table.key=value` strings from --set, which override the file. If one changes
            a `kind`, the file's parameters that the new kind lacks are dropped.

    Raises:
        ConfigError: The experiment is invalid; the message names the key, the value found and
            what is allowed.
    """
    directory = path.parent.absolute()
    tables = changed_tables(read_toml(path), assignments, directory)
    with error_context(f"{path}:"):
        return read_experiment(tables, directory)


def changed_tables(
    tables: dict[str, Any], assignments: Iterable[str], directory: Path
) -> dict[str, Any]:
    """The tables of an experiment after assignments, as in `read_experiment_file`."""
    assignments = list(assignments)
    tables = _without_replaced_parameters(tables, assignments, directory)
    return with_kept_tolerance(tables, with_assignments(tables, assignments))


def read_experiment(tables: Mapping[str, Any], directory: PurePath | None = None) -> Experiment:
    """Read an experiment from the tables of a TOML file.

    Args:
        tables: As `tomllib.load` returns them.
        directory: The directory of the file, where relative paths in it start (default: the
            current directory).

    Raises:
        ConfigError: As in `read_experiment_file`.
    """
    top_level = {key: value for key, value in tables.items() if key not in _TABLES}
    known = [field.name for field in fields(_TopLevelKeys)]
    for key in top_level:
        if key not in known:
            raise unknown("key", key, [*known, *_TABLES])
    keys = read_fields(_TopLevelKeys, top_level)
    tables = {name: _load_files(tables, name, directory) for name in _TABLES if name in tables}
    devices, local = _read_table(Devices, tables, "devices"), _read_table(Local, tables, "local")
    tables |= {name: _get_table(tables, name) for name in ("aggregator", "step", "downlink")}
    tables = with_exchange(tables, _read_table(Exchange, tables, "exchange"), devices, local)
    devices = _read_table(Devices, tables, "devices")  # with the deadline for an optimizer
    audit = _read_table(Audit, tables, "audit") if "audit" in tables else None
    if audit is not None:
        names = "aggregator", "coding", "problem", "estimator"
        tables |= with_audit_defaults(*(_get_table(tables, name) for name in names))
    downlink = _read_table(Downlink, tables, "downlink")
    sampling = _read_table(Sampling, tables, "sampling")
    evaluation = _read_table(Evaluation, tables, "evaluation")
    with error_context("[aggregator]"):
        aggregation = Aggregation.from_table(_get_table(tables, "aggregator"))
    problem = _read_part(tables, "problem")
    if directory is not None and isinstance(problem, _HasPaths):
        problem = problem.resolve_paths(directory)
    start_from = keys.start_from and keys.start_from.replace("{seed}", str(keys.seed))
    return Experiment(
        name=keys.name,
        seed=keys.seed,
        rounds=keys.rounds,
        devices=devices,
        problem=problem,
        coding=_read_part(tables, "coding"),
        estimator=_read_part(tables, "estimator"),
        compressor=_read_compressor(tables),
        aggregator=aggregation,
        attack=_read_attack(tables, devices, aggregation, directory),
        step=_read_part(tables, "step"),
        downlink=downlink,
        sampling=sampling,
        evaluation=evaluation,
        local=local,
        audit=audit,
        privacy=_read_table(Privacy, tables, "privacy") if "privacy" in tables else None,
        start_from=start_from and str(Path(directory or "", start_from).absolute()),
    )


def write_experiment(experiment: Experiment) -> dict[str, Any]:
    """Write an experiment as TOML tables, with all defaults; `read_experiment` restores it."""
    stages = [COMPRESSORS.write(stage) for stage in chain_stages(experiment.compressor)]
    tables: dict[str, Any] = {
        "name": experiment.name,
        "seed": experiment.seed,
        "rounds": experiment.rounds,
        "devices": write_fields(experiment.devices),
        "problem": PROBLEMS.write(experiment.problem),
        "coding": CODINGS.write(experiment.coding),
        "sampling": write_fields(experiment.sampling),
        "local": write_fields(experiment.local),
        "estimator": ESTIMATORS.write(experiment.estimator),
        "compressor": stages[0] if len(stages) == 1 else stages,
        "aggregator": experiment.aggregator.to_table(),
        "step": STEPS.write(experiment.step),
        "downlink": write_fields(experiment.downlink),
        "evaluation": write_fields(experiment.evaluation),
    }
    if experiment.start_from is not None:
        tables["start_from"] = experiment.start_from
    if experiment.audit is not None:
        tables["audit"] = write_fields(experiment.audit)
    if experiment.privacy is not None:
        tables["privacy"] = write_fields(experiment.privacy)
    if isinstance(experiment.attack, Command):
        tables["attack"] = write_fields(experiment.attack)
    elif experiment.attack is not None:
        tables["attack"] = ATTACKS.write(experiment.attack)
    return tables


def with_kept_tolerance(before: Mapping[str, Any], after: Mapping[str, Any]) -> dict[str, Any]:
    """The tables `after` a change; if it removed all Byzantine devices, with the f of `before`.

    So the rule stays the same, and the run shows what it costs without an attack. An f that is
    too large for the new number of devices is not kept.
    """
    old, new = before.get("devices"), after.get("devices")
    if isinstance(old, Mapping) and isinstance(new, Mapping) and not new.get("byzantine"):
        with suppress(ConfigError):  # `read_experiment` reports invalid tables
            if f := read_fields(Devices, {**new, "byzantine": old.get("byzantine", 0)}).tolerated:
                return {**after, "devices": {"tolerate": f, **new}}
    return dict(after)


def python_files(experiment: Experiment) -> dict[Path, bytes]:
    """The SHA-256 of each Python file to which an experiment refers."""
    tables = write_experiment(experiment)
    del tables["name"]  # the only string that may end in ".py" without being a reference
    return referenced_files(tables)


def code_directories(experiment: Experiment) -> list[Path]:
    """The values of --code for devices on this host: where Python files and models are."""
    models = experiment.problem.directories if isinstance(experiment.problem, Pretrained) else []
    return sorted({path.parent for path in (*python_files(experiment), *models)})


def _without_replaced_parameters(
    tables: dict[str, Any], assignments: Iterable[str], directory: Path
) -> dict[str, Any]:
    """Drop the parameters of a replaced `kind` that the new kind lacks."""
    tables = deepcopy(tables)
    for keys, value in dict(map(parse_assignment, assignments)).items():
        table: Any = tables
        for key in keys[:-1]:
            table = table.get(key) if isinstance(table, dict) else None
        if keys[-1] == "kind" and isinstance(table, dict) and keys[-2] in _PARTS:
            old = _parameters(keys[-2], table, directory)
            for name in old - _parameters(keys[-2], {"kind": value}, directory):
                table.pop(name, None)
    return tables


def _parameters(name: str, table: dict[str, Any], directory: Path) -> set[str]:
    """The names of the parameters of a table's kind; empty if the kind is unknown."""
    if name == "attack" and "command" in table:
        return {"command"}
    registry, default = _PARTS[name]
    try:
        kind = load_parts({"kind": table.get("kind", default)}, directory)["kind"]
        return {field.name for field in fields(registry.lookup(str(kind)))}
    except ConfigError:  # `read_experiment` reports it, unless the kind is replaced
        return set()


def _load_files(tables: Mapping[str, Any], name: str, directory: PurePath | None) -> Any:
    """Load the classes and functions of a table: `kind = "./my_attack.py:Mirror"`."""
    with error_context(f"[{name}]"):
        return load_parts(tables[name], directory)


def _get_table(tables: Mapping[str, Any], name: str) -> dict[str, Any]:
    table = tables.get(name, {})
    if not isinstance(table, Mapping):
        raise invalid(name, table, f"must be a table, [{name}]")
    return dict(table)


def _read_table(cls: type[T], tables: Mapping[str, Any], name: str) -> T:
    table = _get_table(tables, name)
    with error_context(f"[{name}]"):
        return read_fields(cls, table)


def _read_part(tables: Mapping[str, Any], name: str) -> Any:
    registry, default = _PARTS[name]
    table = _get_table(tables, name)
    if default is not None:
        table.setdefault("kind", default)
    with error_context(f"[{name}]"):
        without_directories(table)  # raises if a device could not tell the files apart
        return registry.read(table)


def _read_compressor(tables: Mapping[str, Any]) -> Compressor:
    stage_tables = tables.get("compressor")
    if not isinstance(stage_tables, list):
        compressor: Compressor = _read_part(tables, "compressor")
        return compressor
    stages = []
    for number, table in enumerate(stage_tables, 1):
        place = f"[[compressor]] stage {number}"
        if not isinstance(table, Mapping):
            raise invalid(place, table, "must be a table")
        with error_context(place):
            stages.append(COMPRESSORS.read(table))
    return chain_compressors(stages)


def _read_attack(
    tables: Mapping[str, Any],
    devices: Devices,
    aggregation: Aggregation,
    directory: PurePath | None,
) -> Attack | Command | None:
    if "attack" not in tables:
        return None
    table = _get_table(tables, "attack")
    with error_context("[attack]"):
        if "command" not in table:
            return ATTACKS.read(_with_known_parameters(table, devices, aggregation))
        attack = read_fields(Command, table)
    program = attack.command[0]
    if directory is not None and "/" in program:  # otherwise it is looked up on the PATH
        return replace(attack, command=(str(directory / program), *attack.command[1:]))
    return attack


def _with_known_parameters(
    table: dict[str, Any], devices: Devices, aggregation: Aggregation
) -> dict[str, Any]:
    """Add the attack's missing parameters that the experiment determines."""
    known = {
        "f": devices.byzantine_per_round,  # the actual number
        "tolerate": devices.tolerated_per_round,  # the number that the rule expects
        "aggregator": aggregation,
    }
    return ATTACKS.with_defaults(table, known)
