"""Read study files, which sweep an experiment over named axes and seeds."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from functools import reduce
from itertools import product
from pathlib import Path
from typing import Any

from comlad.config import error_context, invalid, load_references, read_fields, read_toml, require
from comlad.errors import ConfigError
from comlad.experiment import Experiment, changed_tables, replaces_table, with_kept_tolerance
from comlad_lab.listing import REGISTRIES
from comlad_lab.run import Engine
from comlad_lab.study._options import Search, TableOptions, Tuning
from comlad_lab.study._run_result import RunResult

Tables = Mapping[str, Any]

# Columns of the CSV files whose names an axis must not take. Custom metrics and site metrics are
# only known once a run has reported them.
_COLUMNS = {
    *("seed", "rounds", "clock", "failure", "model_sha256", *RunResult().totals),
    *("loss", "held_out_loss", "accuracy", "balanced_accuracy", "f1", "auc", "r2", "rmse"),
    *("perplexity", "attack_success_rate", "gradient_norm", "estimate_error"),
    *("value", "mean", "standard_error", "standard_deviation", "seeds", "worst"),
    *("is_best", "is_within_noise", "chosen_as"),
}

# Tuning uses separate seeds, so that no method is tuned on the seeds that evaluate it.
_TUNING_SEED = 1_000_000

# The labels that [search] adds to the "attack" axis, and their placeholder attacks.
BEST_DEFAULT = "best default"
SEARCHED = "searched"
_BEFORE_SEARCH = {BEST_DEFAULT: "sign-flip", SEARCHED: "shift"}


@dataclass(frozen=True, slots=True)
class Variant:
    """One point of the grid: its label on each axis, and its experiment without a seed."""

    labels: Mapping[str, str]
    tables: Tables

    def __str__(self) -> str:
        return ", ".join(self.labels.values()) or str(self.tables["name"])


@dataclass(frozen=True, kw_only=True)
class _Settings:
    """The top-level keys that `Study` keeps unchanged; docs/guides/studies.md describes them."""

    title: str = ""
    text: str = ""  # the introduction of the report, in Markdown
    curves: tuple[str, ...] = ()
    pdf: bool = False
    histogram: bool = False
    claims: str | None = None  # "FILE.py:FUNCTION"
    claims_after: tuple[int, ...] = ()
    engine: Engine = "inprocess"
    data: str | None = None
    report: bool = False


@dataclass(frozen=True)
class Study(_Settings):
    """A sweep of an experiment over named axes and seeds."""

    name: str
    experiment: Tables
    directory: Path  # the base of relative paths in the experiment
    axes: Mapping[str, Mapping[str, Tables]] = field(default_factory=dict)  # overrides by label
    seeds: tuple[int, ...] = (0, 1, 2)
    tables: tuple[TableOptions, ...] = (TableOptions(),)
    tune: Tuning | None = None
    search: Search | None = None
    # The label and overrides that `tune` and `search` chose for each variant.
    chosen: Mapping[tuple[str, ...], tuple[str, Tables]] = field(default_factory=dict)

    def __post_init__(self) -> None:
        require(Path(self.name).name == self.name, "name", self.name, "must be a valid file name")
        require(len(self.seeds) > 0, "seeds", self.seeds, "must contain at least one seed")
        require(bool(self.data) or not self.report, "report", True, "requires the key data")
        is_unique = len({*self.seeds}) == len(self.seeds)
        require(is_unique, "seeds", self.seeds, "must not contain duplicates")
        require_free_axis_names(self.axes, _COLUMNS)
        for axis, labels in self.axes.items():
            if not labels:
                message = f'[axis.{axis}] is empty; add labels such as "d = 3" = {{ … }}'
                raise ConfigError(message, key=f"axis.{axis}", code="missing")
        labels_used = [label for labels in self.axes.values() for label in labels]
        for label in (table.relative_to for table in self.tables if table.relative_to is not None):
            is_label = labels_used.count(label) == 1
            require(is_label, "[table] relative_to", label, "must be a label of exactly one axis")
        for name, options in (("tune", self.tune), ("search", self.search)):
            if options and options.by is None and any(t.relative_to for t in self.tables[:1]):
                message = f"[{name}] requires the key by, because the first table has relative_to"
                raise ConfigError(message, key=f"{name}.by", code="missing")
        tuned = [] if self.tune is None else [self.tune.axis]
        shared = [] if self.tune is None else self.tune.worst_axes
        for named in ([*tuned, *shared], *([*table.axes, *tuned] for table in self.tables)):
            for axis in named:
                require_known("axis", axis, self.axes)
                if named.count(axis) > 1:
                    message = f"axis {axis!r} has two roles in [table] or [tune]; give it only one"
                    raise ConfigError(message, key=f"axis.{axis}", code="conflict")

    def variants(self) -> Iterator[Variant]:
        """All points of the grid; the first axis varies slowest."""
        clocks = set[bool]()
        for labels in product(*self.axes.values()):
            chosen = dict(zip(self.axes, labels, strict=True))
            tables = attacked = {"name": self.name, **self.experiment}
            for axis, label in chosen.items():
                tables = _changed(tables, self.axes[axis][label])
                attacked = tables if _table(tables, "devices").get("byzantine") else attacked
            if labels in self.chosen:
                tables = _changed(tables, self.chosen[labels][1])
            tables = with_kept_tolerance(attacked, tables)
            clocks.add("network" in tables and self.engine == "inprocess")
            if len(clocks) > 1:
                message = "only some variants have a [network], so only their time is simulated"
                fix = "add a [network] table to the experiment"
                raise ConfigError(f"{message}; {fix}", key="network", code="conflict")
            yield Variant(chosen, tables)

    def run_of(self, variant: Variant, seed: int) -> tuple[Tables, str | None]:
        tables = {**variant.tables, "name": str(variant), "seed": seed}
        return tables, self.data and self.data.replace("{seed}", str(seed))

    def tuning(self) -> "Study":
        assert self.tune is not None
        seeds = self.tune.seeds or len(self.seeds)
        if isinstance(seeds, int):
            seeds = tuple(_TUNING_SEED + seed for seed in range(seeds))
        return replace(self, seeds=seeds)

    def with_choice(self, labels: Mapping[tuple[str, ...], str]) -> "Study":
        """Drop the tuned axis, and apply the chosen label to each variant instead."""
        assert self.tune is not None
        axes = list(self.axes.values())
        place = list(self.axes).index(self.tune.axis)

        def changes(variant: tuple[str, ...], label: str) -> Tables:
            # Reapply the later axes, so that the result is exactly the experiment that was tuned.
            later = zip(axes[place:], (label, *variant[place:]), strict=True)
            return reduce(_changed, (axis[own] for axis, own in later))

        return replace(
            self,
            axes={axis: table for axis, table in self.axes.items() if axis != self.tune.axis},
            chosen={of: (label, changes(of, label)) for of, label in labels.items()},
            tune=None,
        )


@dataclass(frozen=True)
class _Keys(_Settings):
    name: str | None = None
    seeds: int | tuple[int, ...] = 3


_TABLES = ("from", "experiment", "network", "axis", "table", "tune", "search")
_FILE_HINT = 'to use an experiment file, write experiment = {{ from = "{}" }}'
_EXPERIMENT_KEYS = {each.name for each in fields(Experiment)} - {"name"}


# The studies that used to be built in, by their directory in the repository.
_MOVED_STUDIES = {
    "docs/results": "byzfl",
    "docs/results/audits": "audits audits-adaptive audits-rare",
    "docs/results/backdoors": "backdoors backdoors-audits",
    "docs/results/bandwidth": "links",
    "docs/results/hospitals": "hospitals specialised-hospitals unequal-hospitals unequal-sites",
    "docs/results/networks": (
        "networks networks-attacks networks-bytes networks-cnn networks-splits"
    ),
    "docs/results/privacy": "private-hospitals xiang",
    "docs/results/robustness": "robustness",
    "docs/results/stragglers": (
        "stragglers-attacks stragglers-classes stragglers-iid stragglers-rates stragglers-sampling "
        "stragglers-single stragglers-fashion-classes stragglers-fashion-iid "
        "stragglers-fashion-single"
    ),
}


def study_file(name: str) -> Path:
    """The path of a built-in study, such as "fig4"."""
    return Path(__file__).with_name("shipped") / f"{name}.toml"


def find_study(path: Path) -> Path:
    """The path itself or, if it does not exist, the built-in study with that name.

    Raises:
        ConfigError: The name belongs to a study that is no longer built in.
    """
    is_bare_name = path.name == str(path) and path.suffix in ("", ".toml")
    if not is_bare_name or path.exists():
        return path

    built_in = study_file(path.stem)
    if built_in.exists():
        return built_in

    for directory, names in _MOVED_STUDIES.items():
        if path.stem in names.split():
            message = (
                f"{path} does not exist, and that study is no longer built in; "
                f"in a clone of the repository, run comlad study {directory}/{path.stem}.toml"
            )
            raise ConfigError(message, code="unreadable")
    return path


def read_study(source: Path | Tables, assignments: Sequence[str] = ()) -> Study:
    """Read a study from a file, or from tables with paths relative to the current directory."""
    path = source if isinstance(source, Path) else Path("study")
    written = read_toml(source) if isinstance(source, Path) else source
    tables, directory = _with_base(written, path.parent.absolute(), "from")
    for assignment in assignments:
        if assignment.partition("=")[0].strip() in ("seed", "name"):
            message = f"remove --set {assignment}: a study sets the seed and name of each run"
            raise ConfigError(message, key="--set", code="conflict")
    with error_context(f"{path}:"):
        own = {key: value for key, value in tables.items() if key not in _TABLES}
        if misplaced := sorted(own.keys() & _EXPERIMENT_KEYS):
            if misplaced[0] not in written:
                message = f"`from` must name a study file; {_FILE_HINT.format(written['from'])}"
                raise ConfigError(message, key="from", code="conflict")
            fix = "use 'seeds'" if misplaced[0] == "seed" else "in a study, put it in [experiment]"
            message = f"unknown key {misplaced[0]!r}; {fix}"
            raise ConfigError(message, key=misplaced[0], code="unknown-name")
        if isinstance(file := tables.get("experiment"), str):
            hint = _FILE_HINT.format(file)
            raise invalid("experiment", file, "must be a table", hint, code="wrong-type")
        keys = read_fields(_Keys, own, _TABLES)
        experiment, base = _with_base(_table(tables, "experiment"), directory, "[experiment] from")
        if "network" in tables:
            experiment = _changed(experiment, {"network": _table(tables, "network")})
        experiment = changed_tables(experiment, assignments, base)
        views = tables.get("table", {})
        views = views if isinstance(views, list) else [_table(tables, "table")]
        axes = {axis: _labels(axis, labels) for axis, labels in _table(tables, "axis").items()}
        if "search" in tables:
            for label, kind in _BEFORE_SEARCH.items():
                if label in axes.get("attack", {}):
                    message = f"rename the label {label!r} of [axis.attack]: [search] reserves it"
                    raise ConfigError(message, key="axis.attack", code="conflict")
                axes["attack"] = {**axes.get("attack", {}), label: {"attack": {"kind": kind}}}
        settings: dict[str, Any] = vars(keys) | {
            "name": keys.name or path.stem,
            "seeds": tuple(range(keys.seeds)) if isinstance(keys.seeds, int) else keys.seeds,
            "tables": tuple(_table_options(view, directory) for view in views),
            "data": keys.data and str(directory / keys.data),
        }
        for name, options in (("tune", Tuning), ("search", Search)):
            if name in tables:
                with error_context(f"[{name}]"):
                    table = load_references(_table(tables, name), directory)
                    settings[name] = read_fields(options, table)
        if keys.claims is not None:
            claims = keys.claims if ":" in keys.claims else f"{keys.claims}:claims"
            settings |= load_references({"claims": claims}, directory)
        return Study(experiment=experiment, directory=base, axes=axes, **settings)


def _with_base(tables: Tables, directory: Path, key: str) -> tuple[dict[str, Any], Path]:
    """Merge the tables into the file named by `from`; also return the base for relative paths."""
    changes = dict(tables)
    if (source := changes.pop("from", None)) is None:
        return changes, directory
    require(isinstance(source, str), key, source, "must be a file path", code="wrong-type")
    path = directory / source
    base = read_toml(path)
    require("from" not in base, key, source, "must be a file that does not use `from` itself")
    return _changed(base, changes), path.parent


def _table_options(table: Tables, directory: Path) -> TableOptions:
    with error_context("[table]"):
        table = load_references(table, directory)
        if isinstance(values := table.get("value"), list):
            loaded = [load_references({"value": value}, directory)["value"] for value in values]
            table = {**table, "value": loaded}
        return read_fields(TableOptions, table)


def _table(tables: Tables, name: str) -> dict[str, Any]:
    table: dict[str, Any] = tables.get(name, {})
    require(isinstance(table, dict), name, table, "must be a table", code="wrong-type")
    return table


def _labels(axis: str, labels: Any) -> Mapping[str, Tables]:
    """The overrides by label; `every = "attacks"` expands to one label per kind of attack."""
    require(isinstance(labels, dict), f"axis.{axis}", labels, "must be a table", code="wrong-type")
    result: dict[str, Any] = {}
    if isinstance(family := labels.get("every"), str):
        families = [name for name in REGISTRIES if name != "preaggregators"]
        require_known(f"[axis.{axis}] every", family, families)
        key = family.removesuffix("s")
        result = {kind: {key: {"kind": kind}} for kind in REGISTRIES[family].kinds()}
        labels = {label: change for label, change in labels.items() if label != "every"}
    for label, change in labels.items():
        place = f'[axis.{axis}] "{label}"'
        if not isinstance(change, dict):
            message = f"{place} must be a table of overrides, such as {{ coding.load = 3 }}"
            raise ConfigError(message, key=f"axis.{axis}", code="wrong-type")
        if reserved := [key for key in ("seed", "name") if key in change]:
            message = f"{place} cannot set {reserved[0]}: the study sets it for each run"
            raise ConfigError(message, key=f"axis.{axis}", code="conflict")
    return {**result, **labels}


def require_free_axis_names(axes: Collection[str], columns: Collection[str]) -> None:
    if axis := next((each for each in axes if each in columns), None):
        message = f"rename [axis.{axis}]: the result files have a column with that name"
        raise ConfigError(message, key=f"axis.{axis}", code="conflict")


def require_known(key: str, name: str, known: Collection[str]) -> None:
    require(name in known, key, name, f"must be one of {[*known]}", code="unknown-name")


def _changed(tables: Tables, changes: Tables) -> dict[str, Any]:
    """Apply overrides: a table with a `kind` replaces the old table; other tables are merged."""
    result = dict(tables)
    for key, change in changes.items():
        old = result.get(key)
        if key == "preset" and isinstance(old, str):
            old = {"kind": old}
        merges = isinstance(change, Mapping) and not replaces_table(key, change)
        result[key] = _changed(old, change) if merges and isinstance(old, Mapping) else change
    return result


def leaves(value: Any, key: str = "") -> Iterator[tuple[str, Any]]:
    """Flatten nested tables and lists into pairs such as ("step.learning_rate", 0.1)."""
    if isinstance(value, Mapping | list):
        for name, inner in value.items() if isinstance(value, Mapping) else enumerate(value):
            yield from leaves(inner, f"{key}.{name}".lstrip("."))
    else:
        yield key, value
