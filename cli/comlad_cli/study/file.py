"""Read study files, which sweep an experiment over named axes and seeds.

An *axis* is one thing that the study varies, such as the aggregator. Each of its *labels* names a
set of overrides of the experiment. A *variant* is a combination of one label from each axis.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import product
from pathlib import Path
from typing import Any

from comlad.algorithms.attacks import default_attack_kinds, standard_attacks
from comlad.config.checks import error_context, require
from comlad.config.fields import read_fields
from comlad.config.names import refuse_removed
from comlad.config.origins import absolute_path, origin_of, without_origins, written_in
from comlad.config.overrides import Override
from comlad.config.saved import is_saved_by_run, refuse_outdated_run
from comlad.config.toml import read_toml
from comlad.errors import ConfigError
from comlad.experiment.experiment import Experiment
from comlad.experiment.toml_tables import (
    as_control,
    changed_tables,
    read_experiment,
    replaces_table,
    selects_external_attack,
)
from comlad.plugins.files import load_references
from comlad_cli.engines.run import Engine
from comlad_cli.output.listing import REGISTRIES
from comlad_cli.study.options import TableOptions, Tuning
from comlad_cli.study.run_result import RunResult

# The nested dicts of a parsed TOML file, or of a part of one.
Tables = Mapping[str, Any]
Labels = tuple[str, ...]  # one for each axis

# Each axis becomes a column of the CSV files, so it must not have the name of one of these columns.
# Custom metrics and site metrics are checked later, once a run has reported them.
_RESERVED_COLUMNS = {
    # results.csv
    "seed", "rounds", "clock", "failure", "verdict", "model_sha256", "tunneled_hosts", "absences",
    *RunResult().totals,
    # The built-in metrics
    "loss", "held_out_loss", "accuracy", "balanced_accuracy", "f1", "auc", "r2", "rmse",
    "perplexity", "attack_success_rate", "gradient_norm", "estimate_error",
    # table.csv
    "value", "mean", "standard_error", "standard_deviation", "seeds", "worst",
    "is_best", "is_within_noise", "failed_runs", "remark",
}  # fmt: skip

_STANDARD_SUITE = "standard-attacks"  # a value of the key `every`

# Tuning uses separate seeds, so that no method is tuned on the seeds that evaluate it.
_FIRST_TUNING_SEED = 1_000_000


@dataclass(frozen=True, slots=True)
class Variant:
    """One point of the grid: its label on each axis, and its experiment without a seed."""

    labels: Mapping[str, str]
    tables: Tables

    def __str__(self) -> str:
        return ", ".join(self.labels.values()) or str(self.tables["name"])


@dataclass(frozen=True, kw_only=True)
class _Settings:
    """The top-level keys of a study file that `Study` keeps as they are written.

    docs/guides/studies.md describes them.
    """

    title: str = ""
    text: str = ""  # the introduction of the report, in Markdown
    curves: tuple[str, ...] = ()  # the metrics to plot over the rounds
    panels: str | tuple[str, ...] = ()  # the axes that divide these plots into panels
    pdf: bool = False
    histogram: bool = False  # whether to plot the class distribution of each device
    claims: str | None = None  # "FILE.py:FUNCTION"
    claims_after: tuple[int, ...] = ()  # earlier rounds at which the claims are also evaluated
    engine: Engine = "inprocess"


@dataclass(frozen=True)
class Study(_Settings):
    """A sweep of an experiment over named axes and seeds.

    Args:
        name: The name of the study, which is also the stem of its report's file name.
        experiment: The experiment to which the axes apply their overrides. Here and in `axes`,
            each path keeps the directory of its own file; see `written_in`.
        axes: The overrides of each label, indexed as `axes[axis][label]`.
        seeds: Every variant runs once with each of these seeds.
        tables: The result tables of the report.
        tune: The `[tune]` table, if any.
        chosen: The outcome of tuning. Maps the labels of a variant to the name of the choice and
            the overrides that apply it.
        hosts: The entries of --hosts, on which the study starts its devices over SSH. If there are
            none, it starts them on this machine.

    Raises:
        ConfigError: The seeds, axes and tables are inconsistent.
    """

    name: str
    experiment: Tables
    axes: Mapping[str, Mapping[str, Tables]] = field(default_factory=dict)
    seeds: tuple[int, ...] = (0, 1, 2)
    tables: tuple[TableOptions, ...] = (TableOptions(),)
    tune: Tuning | None = None
    chosen: Mapping[tuple[str, ...], tuple[str, Tables]] = field(default_factory=dict)
    hosts: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        require(Path(self.name).name == self.name, "name", self.name, "must be a valid file name")
        require(len(self.seeds) > 0, "seeds", self.seeds, "must contain at least one seed")
        is_unique = len(set(self.seeds)) == len(self.seeds)
        require(is_unique, "seeds", self.seeds, "must not contain duplicates")

        require_free_axis_names(self.axes, _RESERVED_COLUMNS)
        for axis, labels in self.axes.items():
            if not labels:
                message = f'[axis.{axis}] is empty; add labels such as "d = 3" = {{ … }}'
                raise ConfigError(message, key=f"axis.{axis}", code="missing")

        self._check_relative_targets()
        self._check_axis_roles()

    @property
    def panel_axes(self) -> tuple[str, ...]:
        """The entries of `panels`."""
        return (self.panels,) if isinstance(self.panels, str) else self.panels

    def _check_relative_targets(self) -> None:
        all_labels = [label for labels in self.axes.values() for label in labels]
        for table in self.tables:
            label = table.relative_to
            if label is not None:
                occurs_once = all_labels.count(label) == 1
                require(
                    occurs_once, "[table] relative_to", label, "must be a label of exactly one axis"
                )

        tunes_by_first_table = self.tune is not None and self.tune.by is None
        if tunes_by_first_table and self.tables and self.tables[0].relative_to:
            message = "[tune] requires the key by, because the first table has relative_to"
            raise ConfigError(message, key="tune.by", code="missing")

    def _check_axis_roles(self) -> None:
        """Check that [tune] and each [table] name only known axes, and each at most once."""
        tuned_axes = []
        if self.tune is not None:
            tuned_axes = [self.tune.axis]
            self._require_distinct_axes(tuned_axes + self.tune.worst_axes)
        plotted_axes = [axis for axis in self.axes if axis not in tuned_axes]
        for axis in self.panel_axes:
            require_known("panels", axis, plotted_axes)
            plotted_axes.remove(axis)
        for table in self.tables:
            self._require_distinct_axes(table.axes + tuned_axes)

    def _require_distinct_axes(self, axes: list[str]) -> None:
        for axis in axes:
            require_known("axis", axis, self.axes)
            if axes.count(axis) > 1:
                message = f"axis {axis!r} has two roles in [table] or [tune]; give it only one"
                raise ConfigError(message, key=f"axis.{axis}", code="conflict")

    def variants(self) -> Iterator[Variant]:
        """All points of the grid; the first axis varies slowest.

        Raises:
            ConfigError: Some variants simulate their time from a [network] table and others
                measure it, so that their times cannot be compared.
        """
        clock_kinds: set[str] = set()
        for labels in product(*self.axes.values()):
            variant = self._variant(labels)
            is_simulated = "network" in variant.tables and self.engine == "inprocess"
            clock_kinds.add("simulated" if is_simulated else "measured")
            if len(clock_kinds) > 1:
                message = "only some variants have a [network], so only their time is simulated"
                fix = "add a [network] table to the experiment"
                raise ConfigError(f"{message}; {fix}", key="network", code="conflict")
            yield variant

    def _variant(self, labels: tuple[str, ...]) -> Variant:
        """Apply the overrides of each label in turn, then those of `tune`."""
        labels_by_axis = dict(zip(self.axes, labels, strict=True))
        tables = {"name": self.name, **self.experiment}
        last_tables_with_attackers = tables
        for axis, label in labels_by_axis.items():
            tables = merge_tables(tables, self.axes[axis][label])
            if _subtable(tables, "devices").get("byzantine"):
                last_tables_with_attackers = tables

        if labels in self.chosen:
            _, overrides = self.chosen[labels]
            tables = merge_tables(tables, overrides)

        # A label that removes the attackers must not also weaken the defense or change the data.
        # Keep both from the last version of the experiment that still had attackers.
        return Variant(labels_by_axis, as_control(last_tables_with_attackers, tables))

    def valid_variants(self) -> Iterator[tuple[Variant, Experiment]]:
        """Yield each valid variant with its experiment. `Runner` reports the others as failed."""
        for variant in self.variants():
            if experiment := self.resolve(variant.tables):
                yield variant, experiment

    def resolve(self, tables: Tables) -> Experiment | None:
        """The experiment of a variant with its preset and all defaults; None if it is invalid."""
        try:
            return read_experiment(tables)
        except ConfigError:
            return None

    def run_of(self, variant: Variant, seed: int) -> Tables:
        """The experiment of one run."""
        return {**variant.tables, "name": str(variant), "seed": seed}

    def tuning(self) -> Study:
        """Return the same study with the separate seeds on which `[tune]` compares its labels."""
        assert self.tune is not None
        seeds = self.tune.seeds or len(self.seeds)
        if isinstance(seeds, int):
            seeds = tuple(_FIRST_TUNING_SEED + seed for seed in range(seeds))
        return replace(self, seeds=seeds)

    def with_choice(self, labels: Mapping[tuple[str, ...], str]) -> Study:
        """Drop the tuned axis, and apply the chosen label to each variant instead.

        Args:
            labels: Maps the labels on all other axes to the chosen label on the tuned axis.
        """
        assert self.tune is not None
        position = list(self.axes).index(self.tune.axis)
        later_axes = list(self.axes.values())[position + 1 :]

        chosen = {}
        for variant, label in labels.items():
            overrides = self.axes[self.tune.axis][label]
            # Reapply the later axes, so that the result is exactly the experiment that was tuned.
            later_labels = variant[position:]  # `variant` has no label for the tuned axis
            for later_axis, later_label in zip(later_axes, later_labels, strict=True):
                overrides = merge_tables(overrides, later_axis[later_label])
            chosen[variant] = (label, overrides)

        other_axes = {axis: table for axis, table in self.axes.items() if axis != self.tune.axis}
        return replace(self, axes=other_axes, chosen=chosen, tune=None)


@dataclass(frozen=True)
class _StudyKeys(_Settings):
    """The top-level keys of a study file, as they are written."""

    name: str | None = None
    seeds: int | tuple[int, ...] = 3


# The keys of a study file that `read_study` handles itself, rather than through `_StudyKeys`.
_NESTED_KEYS = ("from", "experiment", "network", "axis", "table", "tune")


def study_file(name: str) -> Path:
    """The path of a built-in study, such as "fig4"."""
    return Path(__file__).with_name("shipped") / f"{name}.toml"


def find_study(path: Path) -> Path:
    """The path itself or, if it does not exist, the built-in study with that name."""
    return path if path.exists() else _built_in_study(path) or path


def _built_in_study(path: Path) -> Path | None:
    """The built-in study that a bare name such as "fig4" or "fig4.toml" refers to, if any."""
    is_bare_name = path.name == str(path) and path.suffix in ("", ".toml")
    built_in = study_file(path.stem)
    return built_in if is_bare_name and built_in.exists() else None


def read_study(
    source: Path | Tables, overrides: Sequence[Override] = (), *, hosts: Sequence[str] = ()
) -> Study:
    """Read a study, and load the Python files of its claims and table values.

    Args:
        source: A study file, or its tables with paths relative to the current directory.
        overrides: Changes to the study's experiment.
        hosts: The entries of --hosts.

    Raises:
        ConfigError: The study is invalid. Its experiments are checked later, by `Runner`.
    """
    if isinstance(source, Path):
        path = source
        unmerged: Tables = read_toml(source)
    else:
        path = Path("study")
        unmerged = source
    unmerged = written_in(unmerged, path.parent)
    tables = _merge_into_base_files(unmerged, key="from", visited=[path.resolve()])

    for override in overrides:
        if override.key in ("seed", "name"):
            message = f"remove --set {override}: a study sets the seed and name of each run"
            raise ConfigError(message, key="--set", code="conflict")

    with error_context(f"{path}:"):
        if "problem" in tables:
            problem = "'problem' is a key of an experiment, not of a study"
            fix = 'in a study, set experiment.from = "FILE.toml"'
            raise ConfigError(f"{problem}; {fix}", key="problem", code="unknown-name")

        top_level = {key: value for key, value in tables.items() if key not in _NESTED_KEYS}
        for key in top_level:
            refuse_removed("study key", key, key=key)
        keys = read_fields(_StudyKeys, without_origins(top_level), _NESTED_KEYS)

        experiment = _merge_into_base_files(_subtable(tables, "experiment"), "[experiment] from")
        if "network" in tables:
            experiment = merge_tables(experiment, {"network": _subtable(tables, "network")})
        experiment = changed_tables(experiment, overrides)

        result_tables = tables.get("table")
        if not isinstance(result_tables, list):  # a single [table] instead of several [[table]]
            result_tables = [_subtable(tables, "table")]
        axis_tables = _subtable(tables, "axis")
        axes = {axis: _read_labels(axis, labels) for axis, labels in axis_tables.items()}

        # Start from the top-level keys, and convert those that `Study` stores in a different form.
        settings = dict(vars(keys))
        settings["name"] = keys.name or path.stem
        if isinstance(keys.seeds, int):
            settings["seeds"] = tuple(range(keys.seeds))
        if hosts:
            settings["hosts"] = tuple(hosts)
            settings["engine"] = "processes"
        settings["tables"] = tuple(_table_options(table) for table in result_tables)

        if "tune" in tables:
            with error_context("[tune]"):
                tune = load_references(_subtable(tables, "tune"))
                settings["tune"] = read_fields(Tuning, without_origins(tune))
        if keys.claims is not None:
            # If only a file is given, its function is named `claims`.
            claims = keys.claims if ":" in keys.claims else f"{keys.claims}:claims"
            settings.update(load_references({"claims": claims}, origin_of(tables["claims"])))

        return Study(experiment=experiment, axes=axes, **settings)


def _merge_into_base_files(
    tables: Tables, key: str, visited: Sequence[Path] = ()
) -> dict[str, Any]:
    """Apply the tables as overrides to the file that their key `from` names, if they have one.

    Args:
        tables: A study or an experiment, whose strings have origins.
        key: The name of the key `from` in error messages: "from" in a study.
        visited: The files that have led to these tables.
    """
    changes = dict(tables)
    source = changes.pop("from", None)
    if source is None:
        return changes

    require(isinstance(source, str), key, source, "must be a file path", code="wrong-type")
    path = Path(absolute_path(source))
    # A user's fig4.toml may extend the built-in study of the same name.
    if key == "from" and (not path.is_file() or path.resolve() in visited):
        path = _built_in_study(Path(source)) or path
    require(path.resolve() not in visited, key, source, "must not lead back to the same file")

    if is_saved_by_run(path):
        refuse_outdated_run(path.parent)
    base = written_in(read_toml(path), path.parent)
    if key != "from" and "axis" in base:  # reading it as an experiment reports the mistake
        return merge_tables(base, changes)
    return merge_tables(_merge_into_base_files(base, key, [*visited, path.resolve()]), changes)


def _table_options(table: Tables) -> TableOptions:
    with error_context("[table]"):
        table = load_references(table)
        values = table.get("value")
        if isinstance(values, list):  # load_references skips strings inside lists
            loaded = [load_references({"value": value})["value"] for value in values]
            table = {**table, "value": loaded}
        return read_fields(TableOptions, without_origins(table))


def _subtable(tables: Tables, name: str) -> dict[str, Any]:
    table: dict[str, Any] = tables.get(name, {})
    require(isinstance(table, dict), name, table, "must be a table", code="wrong-type")
    return table


def _read_labels(axis: str, labels: Any) -> Mapping[str, Tables]:
    """Check an axis, and return the overrides of each of its labels.

    An entry such as `every = "attacks"` expands to one label for each kind in that family.
    """
    require(isinstance(labels, dict), f"axis.{axis}", labels, "must be a table", code="wrong-type")

    expanded: dict[str, Any] = {}
    family = labels.get("every")
    if isinstance(family, str):
        families = [name for name in REGISTRIES if name not in ("preaggregators", "optimizers")]
        require_known(f"[axis.{axis}] every", family, [*families, _STANDARD_SUITE])
        expanded = _labels_of(family)
        labels = {label: change for label, change in labels.items() if label != "every"}

    for label, change in labels.items():
        place = f'[axis.{axis}] "{label}"'
        if not isinstance(change, dict):
            message = f"{place} must be a table of overrides, such as {{ coding.load = 3 }}"
            raise ConfigError(message, key=f"axis.{axis}", code="wrong-type")
        if "seed" in change or "name" in change:
            message = f"{place} cannot set seed or name: the study sets them for each run"
            raise ConfigError(message, key=f"axis.{axis}", code="conflict")
    return {**expanded, **labels}


def _labels_of(family: str) -> dict[str, Any]:
    """The overrides of each label that `every` adds to an axis."""
    if family == _STANDARD_SUITE:
        return {label: {"attack": table} for label, table in standard_attacks().items()}
    table_name = family.removesuffix("s")  # "attacks" are configured in [attack]
    return {kind: {table_name: {"kind": kind}} for kind in _kinds_of(family)}


def _kinds_of(family: str) -> list[str]:
    """The kinds in a family, except those that need settings or a program of their own."""
    if family == "attacks":
        return default_attack_kinds()
    # These aggregators need validation samples and their own learning rate, respectively.
    excluded = ("validated-weights", "majority-vote")
    return [kind for kind in REGISTRIES[family].kinds() if kind not in excluded]


def require_free_axis_names(axes: Collection[str], columns: Collection[str]) -> None:
    """Raise ConfigError if an axis has the name of a column of the result files."""
    for axis in axes:
        if axis in columns:
            message = f"rename [axis.{axis}]: the result files have a column with that name"
            raise ConfigError(message, key=f"axis.{axis}", code="conflict")


def require_known(key: str, name: str, known: Collection[str], hint: str = "") -> None:
    """Raise ConfigError for the setting `key` unless `name` is one of `known`."""
    require(name in known, key, name, f"must be one of {list(known)}", hint, code="unknown-name")


def merge_tables(tables: Tables, changes: Tables, parent: str = "") -> dict[str, Any]:
    """Apply overrides: a table with a `kind` replaces the old table; other tables are merged.

    `parent` is "script." inside [script], where `kind` is an ordinary setting.
    """
    result = dict(tables)
    for key, change in changes.items():
        old: Any = result.get(key)
        # A preset may be written as a bare name. Expand it, so that its keys can be overridden.
        if parent + key == "preset" and isinstance(old, str):
            old = {"kind": old}

        are_tables = isinstance(old, Mapping) and isinstance(change, Mapping)
        if are_tables and not _replaces(parent + key, old, change):
            inner_parent = "script." if key == "script" else parent
            result[key] = merge_tables(old, change, inner_parent)
        else:
            result[key] = change
    return result


def _replaces(name: str, old: Tables, change: Tables) -> bool:
    """Return True if `change` selects a different component for the table `name`."""
    if name == "attack" and selects_external_attack(change, old):
        return True
    return replaces_table(name, change)


def leaves(value: Any, key: str = "") -> Iterator[tuple[str, Any]]:
    """Flatten nested tables and lists into pairs such as ("step.learning_rate", 0.1)."""
    if isinstance(value, list):
        value = dict(enumerate(value))
    if isinstance(value, Mapping):
        for name, inner in value.items():
            yield from leaves(inner, f"{key}.{name}".lstrip("."))
    else:
        yield key, value
