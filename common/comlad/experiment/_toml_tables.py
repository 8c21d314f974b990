"""Read an experiment from the tables of its TOML file, and write it back."""

import json
import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass, fields, replace
from itertools import groupby
from pathlib import Path, PurePath
from typing import Any, Protocol, runtime_checkable

from comlad.aggregation import AGGREGATORS, Aggregation
from comlad.attacks import ATTACKS, Attack
from comlad.audit import Audit, with_audit_defaults
from comlad.coding import CODINGS, Cyclic
from comlad.compression import COMPRESSORS, Compressor, chain_compressors, chain_stages
from comlad.config import (
    Registry,
    error_context,
    import_root,
    invalid,
    load_references,
    parse_assignment,
    read_fields,
    read_toml,
    referenced_files,
    with_assignments,
    without_directories,
    write_fields,
)
from comlad.engine import AttackOptions, Devices
from comlad.errors import ConfigError
from comlad.estimators import ESTIMATORS
from comlad.experiment._experiment import Experiment, ExternalAttack
from comlad.experiment._presets import PRESETS, Given, check_optimizer, fill_in
from comlad.method import Downlink, Local, Sampling
from comlad.network import Network
from comlad.privacy import Privacy
from comlad.problems import PROBLEMS, Pretrained
from comlad.runs import Evaluation
from comlad.steps import STEPS

# The tables with a `kind`: their registry, and the default kind (None if it is required).
_COMPONENTS: dict[str, tuple[Registry[Any], str | None]] = {
    "problem": (PROBLEMS, None),
    "coding": (CODINGS, "cyclic"),
    "estimator": (ESTIMATORS, "plain"),
    "compressor": (COMPRESSORS, "identity"),
    "aggregator": (AGGREGATORS, "mean"),
    "attack": (ATTACKS, None),
    "step": (STEPS, "sgd"),
    "preset": (PRESETS, None),
}
_SETTINGS: dict[str, Any] = {
    "devices": Devices,
    "sampling": Sampling,
    "local": Local,
    "downlink": Downlink,
    "evaluation": Evaluation,
    "audit": Audit,
    "privacy": Privacy,
}
# The tables whose presence turns a feature on.
_OPTIONAL = ("audit", "privacy")
_TABLES = (*_SETTINGS, *_COMPONENTS, "network")


@dataclass(frozen=True)
class _TopLevelKeys:
    """The keys before the first table.

    Args:
        rounds: The number of training rounds.
        name: The name of the run in reports, and of its default output directory, out/NAME.
        seed: The seed of all random draws: Byzantine devices, tasks, masks, minibatches and data.
        start_from: The initial model: the output directory of a run, or a .npy file. "{seed}" is
            replaced with the seed (default: the problem's own initial model).
    """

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
        assignments: `table.key=value` strings from --set, which override the file. Changing a
            `kind` drops the parameters that the new kind lacks.

    Raises:
        ConfigError: The file cannot be read, or the experiment is invalid.
    """
    directory = path.parent.absolute()
    tables = changed_tables(read_toml(path), assignments, directory)
    with error_context(f"{path}:"):
        return read_experiment(tables, directory)


def changed_tables(
    tables: dict[str, Any], assignments: Iterable[str], directory: Path
) -> dict[str, Any]:
    """Apply assignments to the tables of an experiment, as `read_experiment_file` does."""
    assignments = list(assignments)
    tables = _without_replaced_parameters(tables, assignments, directory)
    return with_kept_tolerance(tables, with_assignments(tables, assignments))


def read_experiment(tables: Mapping[str, Any], directory: PurePath | None = None) -> Experiment:
    """Read an experiment from the tables of a TOML file.

    Args:
        tables: The parsed file, as `tomllib.load` returns it.
        directory: The base of relative paths (default: the current directory).

    Raises:
        ConfigError: The experiment is invalid.
    """
    try:
        return _read_experiment(tables, directory)
    except ConfigError as error:
        table, _, key = error.key.rpartition(".")
        homes = _tables_with(error.key, tables, directory) if error.code == "unknown-name" else {}
        if not homes or f"[{table}]" in homes.values():
            raise
        problem, given = f"unknown key {error.key!r}", tables.get(table)
        if table in homes and isinstance(given, Mapping) and "kind" in given:
            keys = ", ".join(sorted(_parameters(table, given, directory)))
            problem = f"{given['kind']} has no key {key!r}" + (keys and f"; its keys are {keys}")
        raise ConfigError(
            f"{problem}; {key} belongs in {', or in '.join(homes.values())}",
            key=error.key,
            code=error.code if table in homes else "renamed",
        ) from error


def describe_filled_in(experiment: Experiment) -> list[str]:
    """The settings that a preset, [audit] or coding.load has filled in, one line per table."""
    lines = []
    for source, keys in experiment.filled_in.items():
        settings = []
        for key in keys:
            value: Any = write_experiment(experiment)
            for name in key.split("."):
                value = value.get(name)
            if value is not None:
                settings.append(f"{key} = " + re.sub(r'"(\w+)": ', r"\1 = ", json.dumps(value)))
        for _, group in groupby(settings, lambda setting: setting.partition(".")[0]):
            lines.append(f"{source} sets {', '.join(group)}")
    return lines


def write_experiment(experiment: Experiment) -> dict[str, Any]:
    """Convert an experiment to tables for `read_experiment`, including all defaults."""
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
    for name in _OPTIONAL:
        if (settings := getattr(experiment, name)) is not None:
            tables[name] = write_fields(settings)
    if experiment.network is not None:
        tables["network"] = experiment.network.to_table()
    if experiment.start_from is not None:
        tables["start_from"] = experiment.start_from
    if isinstance(experiment.attack, ExternalAttack):
        tables["attack"] = write_fields(experiment.attack)
    elif experiment.attack is not None:
        tables["attack"] = ATTACKS.write(experiment.attack)
        tables["attack"] |= write_fields(experiment.attack_options)
    return tables


def read_attack_options(table: Mapping[str, Any]) -> tuple[dict[str, Any], AttackOptions]:
    """Split an [attack] table into the keys of its kind and the keys that every kind has."""
    own = dict(table)
    shared = {key: own.pop(key) for key in _field_names(AttackOptions) & own.keys()}
    return own, read_fields(AttackOptions, shared)


def fixed_settings(experiment: Experiment) -> dict[str, Any]:
    """The tables of all settings that must not change when a run is resumed.

    The name, the evaluation, the network, the conditions for closing a round and the limits on
    weights may change. So may the number of rounds, unless it determines the noise of [privacy].
    """
    tables = write_experiment(replace(experiment, network=None))
    for key in ("name", "evaluation", *(() if experiment.privacy else ("rounds",))):
        del tables[key]
    # If rounds are skipped, the quorum affects the model.
    skips = experiment.devices.quorum is not None and experiment.devices.skips_rounds
    closing = "deadline_s", "min_bytes_per_s", "too_few", "repeats", "max_staleness", "grace"
    others = "samples", "cap", "final_wait_s", "command", "directory"
    for key in (*closing, *(() if skips else ["quorum"]), *others):
        tables["devices"].pop(key, None)
    return tables


def with_kept_tolerance(before: Mapping[str, Any], after: Mapping[str, Any]) -> dict[str, Any]:
    """Return `after`, with the f of `before` if the change removed all Byzantine devices.

    The aggregator then stays the same, so the run shows its cost without an attack. An f that is
    too large for the new number of devices is dropped.
    """
    old, new = before.get("devices"), after.get("devices")
    if isinstance(old, Mapping) and isinstance(new, Mapping) and not new.get("byzantine"):
        with suppress(ConfigError):  # `read_experiment` reports invalid tables
            if f := read_fields(Devices, {**new, "byzantine": old.get("byzantine", 0)}).tolerated:
                return {**after, "devices": {"tolerate": f, **new}}
    return dict(after)


def python_files(experiment: Experiment) -> dict[Path, bytes]:
    """The SHA-256 of each Python file that an experiment references or imports locally."""
    tables = write_experiment(experiment)
    del tables["name"]  # the only string that may end in ".py" without being a reference
    return referenced_files(tables)


def code_directories(experiment: Experiment) -> list[Path]:
    """The --code directories for local devices, which contain the Python files and models."""
    models = experiment.problem.directories if isinstance(experiment.problem, Pretrained) else []
    return sorted({*map(import_root, python_files(experiment)), *(path.parent for path in models)})


def _read_experiment(given: Mapping[str, Any], directory: PurePath | None) -> Experiment:
    top_level = {key: value for key, value in given.items() if key not in _TABLES}
    keys = read_fields(_TopLevelKeys, top_level, _TABLES)
    tables = {name: _load_table(name, given[name], directory) for name in _TABLES if name in given}
    tables, filled_in = _with_defaults(tables)
    devices = _read_settings(tables, "devices")
    if devices.command is not None:
        place = Path(directory or "", devices.directory or "").absolute()
        devices = replace(devices, directory=str(place))
    with error_context("[aggregator]"):
        aggregation = Aggregation.from_table(tables.get("aggregator", {}))
    problem = _read_component(tables, "problem")
    if directory is not None and isinstance(problem, _HasPaths):
        problem = problem.resolve_paths(directory)
    options = AttackOptions()
    if "attack" in tables and "command" not in tables["attack"]:
        with error_context("[attack]"):
            tables["attack"], options = read_attack_options(tables["attack"])
    coding = _read_component(tables, "coding")
    if type(coding) is Cyclic and coding.load > 1 and "tasks" not in tables["coding"]:
        filled_in[f"coding.load = {coding.load}"] = ["coding.tasks"]
    start_from = keys.start_from and keys.start_from.replace("{seed}", str(keys.seed))
    return Experiment(
        name=keys.name,
        seed=keys.seed,
        rounds=keys.rounds,
        devices=devices,
        problem=problem,
        coding=coding,
        estimator=_read_component(tables, "estimator"),
        compressor=_read_compressor(tables),
        aggregator=aggregation,
        attack=_read_attack(tables, devices, aggregation, directory),
        downlink=_read_settings(tables, "downlink"),
        sampling=_read_settings(tables, "sampling"),
        evaluation=_read_settings(tables, "evaluation"),
        local=_read_settings(tables, "local"),
        step=_read_component(tables, "step"),
        start_from=start_from and str(Path(directory or "", start_from).absolute()),
        attack_options=options,
        network=_read_network(tables, directory),
        filled_in=filled_in,
        **{name: _read_settings(tables, name) for name in _OPTIONAL if name in tables},
    )


def _with_defaults(tables: dict[str, Any]) -> tuple[dict[str, Any], dict[str, list[str]]]:
    """Apply the preset and the defaults of [audit]; also return the keys that each has set."""
    filled_in = {}
    if "preset" in tables:
        preset, source = _read_component(tables, "preset"), f'preset "{tables["preset"]["kind"]}"'
        devices, local = (_read_settings(tables, name) for name in ("devices", "local"))
        given = Given(tables, devices, local, _read_component(tables, "problem"))
        check_optimizer(preset, source, given)
        with error_context("[preset]"):
            tables, filled_in[source] = fill_in(tables, preset.defaults(given))
    if "audit" in tables:
        problem = _read_component(tables, "problem")
        tables, filled_in["[audit]"] = with_audit_defaults(tables, problem)
    return tables, filled_in


def _tables_with(key: str, tables: Mapping[str, Any], directory: PurePath | None) -> dict[str, str]:
    """Describe the tables that accept a misplaced key, given as "table.key"."""
    table, _, key = key.rpartition(".")
    homes = {}
    for name, cls in ({"": _TopLevelKeys} | _SETTINGS).items():
        if key in _field_names(cls):
            homes[name] = f"[{name}]" if name else "the top level of the file"
    for name, (registry, _) in _COMPONENTS.items():
        if key in _parameters(name, tables.get(name, {}), directory):
            homes[name] = f"[{name}]"
        elif kinds := [kind for kind, cls in registry.builtin.items() if key in _field_names(cls)]:
            homes[name] = f"[{name}] with kind {' or '.join(map(repr, kinds))}"
    return {table: homes[table]} if table in homes else homes


def _field_names(cls: Any) -> set[str]:
    return {field.name for field in fields(cls)}


def _without_replaced_parameters(
    tables: dict[str, Any], assignments: Iterable[str], directory: Path
) -> dict[str, Any]:
    """Drop the parameters of a replaced `kind` that the new kind lacks."""
    tables = deepcopy(tables)
    for keys, value in dict(map(parse_assignment, assignments)).items():
        table: Any = tables
        for key in keys[:-1]:
            table = table.get(key) if isinstance(table, dict) else None
        if keys[-1] == "kind" and isinstance(table, dict) and keys[-2] in _COMPONENTS:
            old = _parameters(keys[-2], table, directory)
            for name in old - _parameters(keys[-2], {"kind": value}, directory):
                table.pop(name, None)
    return tables


def _parameters(name: str, table: Any, directory: PurePath | None) -> set[str]:
    """The parameter names of a table's kind; empty if the kind is unknown."""
    table = table if isinstance(table, Mapping) else {"kind": table}
    if name == "attack" and "command" in table:
        return {"command"}
    registry, default = _COMPONENTS[name]
    try:
        kind = load_references({"kind": table.get("kind", default)}, directory)["kind"]
        return _field_names(registry.lookup(str(kind)))
    except ConfigError:  # `read_experiment` reports it, unless the kind is replaced
        return set()


def _load_table(name: str, table: Any, directory: PurePath | None) -> Any:
    """Check that a value is a table, and load the Python files that it references."""
    if name == "preset" and isinstance(table, str):
        table = {"kind": table}
    if not isinstance(table, Mapping | list if name == "compressor" else Mapping):
        key = "profile" if name == "network" else "kind"
        key = fields(_SETTINGS[name])[0].name if name in _SETTINGS else key
        hint = f"set {name}.{key} instead"
        raise invalid(name, table, "must be a table", hint, code="wrong-type")
    with error_context(f"[{name}]"):
        return load_references(table, directory)


def _read_settings(tables: Mapping[str, Any], name: str) -> Any:
    with error_context(f"[{name}]"):
        return read_fields(_SETTINGS[name], tables.get(name, {}), name=name)


def _read_network(tables: Mapping[str, Any], directory: PurePath | None) -> Network | None:
    with error_context("[network]"):
        return Network.from_table(tables["network"], directory) if "network" in tables else None


def _read_component(tables: Mapping[str, Any], name: str) -> Any:
    registry, default = _COMPONENTS[name]
    table = ({"kind": default} if default else {}) | tables.get(name, {})
    with error_context(f"[{name}]"):
        without_directories(table)  # raises if two plug-in files have the same name
        return registry.read(table)


def _read_compressor(tables: Mapping[str, Any]) -> Compressor:
    stage_tables = tables.get("compressor")
    if not isinstance(stage_tables, list):
        compressor: Compressor = _read_component(tables, "compressor")
        return compressor
    stages = []
    for number, table in enumerate(stage_tables, 1):
        with error_context("[[compressor]]"), error_context(f"stage {number}"):
            if not isinstance(table, Mapping):
                raise ConfigError(f"must be a table, but is {table!r}", code="wrong-type")
            stages.append(COMPRESSORS.read(table))
    return chain_compressors(stages)


def _read_attack(
    tables: Mapping[str, Any],
    devices: Devices,
    aggregation: Aggregation,
    directory: PurePath | None,
) -> Attack | ExternalAttack | None:
    if "attack" not in tables:
        return None
    table = tables["attack"]
    with error_context("[attack]"):
        if "command" not in table:
            if trigger := {k: x for k, x in tables.get("evaluation", {}).items() if k == "trigger"}:
                table = ATTACKS.with_defaults(table, trigger)
            table = _with_known_parameters(table, devices, aggregation)
            return ATTACKS.read(table, _field_names(AttackOptions))
        attack = read_fields(ExternalAttack, table)
    program = attack.command[0]
    if directory is not None and "/" in program:  # otherwise it is looked up on the PATH
        return replace(attack, command=(str(directory / program), *attack.command[1:]))
    return attack


def _with_known_parameters(
    table: dict[str, Any], devices: Devices, aggregation: Aggregation
) -> dict[str, Any]:
    """Fill in the attack parameters that follow from the rest of the experiment."""
    known = {
        "f": devices.byzantine_per_round,  # the actual number
        "tolerate": devices.tolerated_per_round,  # the number that the aggregator assumes
        "aggregator": aggregation,
    }
    return ATTACKS.with_defaults(table, known)
