"""Study files: an experiment, varied along named axes, over seeds."""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import reduce
from itertools import product
from pathlib import Path
from typing import Any, Literal

from comlad.config import (
    error_context,
    invalid,
    load_parts,
    read_fields,
    read_toml,
    require,
    unknown,
    with_assignments,
)
from comlad.errors import ConfigError
from comlad.experiment import with_kept_tolerance
from comlad_deploy.networks import bits_per_second
from comlad_lab.listing import REGISTRIES
from comlad_lab.study._options import Search, TableOptions, Tuning

Tables = Mapping[str, Any]
Engine = Literal["inprocess", "processes"]

# Of results.csv, besides the axes; those that an axis might be named after.
_COLUMNS = ("seed", "rounds", "seconds", "loss", "accuracy")

# Tuning runs have seeds from here on, so that no method is chosen on the seeds that judge it.
_TUNING_SEED = 1_000_000

# The labels that `search` adds to the axis "attack", and their attacks until it has chosen.
BEST_DEFAULT, SEARCHED = "best default", "searched"
_BEFORE_SEARCH = {BEST_DEFAULT: "sign-flip", SEARCHED: "shift"}


@dataclass(frozen=True, slots=True)
class Links:
    """The key `network` of a study with device processes: links between them and the server.

    Args:
        uplink: The rate from each device to the server, such as "10mbit"; None: unlimited.
        downlink: The rate from the server to each device.
        namespaces: Whether to count the bytes of the network interfaces as well; implied by a
            rate. Each needs Linux and root.
    """

    uplink: str | None = None
    downlink: str | None = None
    namespaces: bool = False

    def __post_init__(self) -> None:
        bits_per_second("uplink", self.uplink)  # raises ConfigError if they are no rates
        bits_per_second("downlink", self.downlink)

    @property
    def need_namespaces(self) -> bool:
        return self.namespaces or self.uplink is not None or self.downlink is not None


@dataclass(frozen=True, slots=True)
class Variant:
    """One point of the grid.

    Args:
        labels: Its label on each axis.
        tables: Its experiment, without a seed.
        links: The links of its device processes.
    """

    labels: Mapping[str, str]
    tables: Tables
    links: Links = Links()

    def __str__(self) -> str:
        return ", ".join(self.labels.values()) or str(self.tables["name"])


@dataclass(frozen=True, slots=True)
class Study:
    """An experiment, varied along named axes, over seeds.

    Args:
        name: Name of the study and of its directory of results.
        experiment: The experiment that is varied, as the tables of its file.
        directory: Where relative paths in it start.
        title: The title of its page (default: the name).
        text: What the page says of it, in Markdown.
        axes: For each axis, by label, the tables that change.
        seeds: The seeds of each variant.
        tables: The tables of results.
        curves: The metrics whose curves are drawn (default: those of the tables).
        pdf: Whether each figure is written as PDF, too.
        histogram: Whether the devices' samples by class are drawn.
        claims: "FILE.py:FUNCTION" with what is claimed of the results, loaded; None: nothing.
        claims_after: Fewer rounds after which the claims are judged as well.
        tune: The choice of a parameter for each method; None: there is none.
        search: The search for the strongest attack on each method; None: there is none.
        engine: "inprocess" or "processes", as in `comlad run`. They give the same model.
        data: The devices' own data, as in `comlad run --data`, with {seed} in place of the seed;
            None: the experiment has the data.
        chosen: By the labels of a variant, the label and the tables of `tune` and `search`.
    """

    name: str
    experiment: Tables
    directory: Path
    title: str = ""
    text: str = ""
    axes: Mapping[str, Mapping[str, Tables]] = field(default_factory=dict)
    seeds: tuple[int, ...] = (0, 1, 2)
    tables: tuple[TableOptions, ...] = (TableOptions(),)
    curves: tuple[str, ...] = ()
    pdf: bool = False
    histogram: bool = False
    claims: str | None = None
    claims_after: tuple[int, ...] = ()
    tune: Tuning | None = None
    search: Search | None = None
    engine: Engine = "inprocess"
    data: str | None = None
    chosen: Mapping[tuple[str, ...], tuple[str, Tables]] = field(default_factory=dict)

    def __post_init__(self) -> None:
        require(Path(self.name).name == self.name, "name", self.name, "must be that of a file")
        require(len(self.seeds) > 0, "seeds", list(self.seeds), "must be at least one")
        different = len({*self.seeds}) == len(self.seeds)
        require(different, "seeds", list(self.seeds), "must be different numbers")
        for axis, labels in self.axes.items():
            require(axis not in _COLUMNS, "axis", axis, "must not be a column of results.csv")
            require(bool(labels), f"[axis.{axis}]", {}, 'must have lines such as "d = 3" = {…}')
        tuned = [] if self.tune is None else [self.tune.axis]
        shared = [] if self.tune is None else self.tune.worst_axes
        for named in ([*tuned, *shared], *([*table.axes, *tuned] for table in self.tables)):
            for axis in named:
                if axis not in self.axes:
                    raise unknown("axis", axis, self.axes)
                requirement = "must be named once, as rows, columns, worst, mean or tuned axis"
                require(named.count(axis) == 1, "axis", axis, requirement)

    def variants(self) -> Iterator[Variant]:
        """All points of the grid, the first axis varying the least."""
        for labels in product(*self.axes.values()):
            chosen = dict(zip(self.axes, labels, strict=True))
            tables = attacked = {"name": self.name, **self.experiment}
            for axis, label in chosen.items():
                tables = _changed(tables, self.axes[axis][label])
                attacked = tables if _table(tables, "devices").get("byzantine") else attacked
            if labels in self.chosen:
                tables = _changed(tables, self.chosen[labels][1])
            tables = with_kept_tolerance(attacked, tables)
            with error_context("[network]"):
                links = read_fields(Links, tables.pop("network", {}))
                if links != Links() and self.engine == "inprocess":
                    raise invalid("engine", self.engine, 'must be "processes"')
            yield Variant(chosen, tables, links)

    def run_of(self, variant: Variant, seed: int) -> tuple[Tables, str | None]:
        """The experiment of one run, and the devices' own data."""
        tables = {**variant.tables, "name": str(variant), "seed": seed}
        return tables, self.data and self.data.replace("{seed}", str(seed))

    def tuning(self) -> "Study":
        """The study whose results decide the choice of `tune`, with seeds of its own."""
        assert self.tune is not None
        seeds = self.tune.seeds or len(self.seeds)
        if isinstance(seeds, int):
            seeds = tuple(_TUNING_SEED + seed for seed in range(seeds))
        return replace(self, seeds=seeds)

    def with_choice(self, labels: Mapping[tuple[str, ...], str]) -> "Study":
        """The study without the tuned axis, with one of its labels for each variant."""
        assert self.tune is not None
        axes, place = list(self.axes.values()), list(self.axes).index(self.tune.axis)

        def changes(variant: tuple[str, ...], label: str) -> Tables:
            # The later axes once more, so that the experiment is the one that was tuned.
            later = zip(axes[place:], (label, *variant[place:]), strict=True)
            return reduce(_changed, (axis[own] for axis, own in later))

        return replace(
            self,
            axes={axis: table for axis, table in self.axes.items() if axis != self.tune.axis},
            chosen={of: (label, changes(of, label)) for of, label in labels.items()},
            tune=None,
        )


@dataclass(frozen=True)
class _Keys:
    """The keys at the top of a study file that are no tables."""

    name: str | None = None
    title: str = ""
    text: str = ""
    seeds: int | tuple[int, ...] = 3
    curves: tuple[str, ...] = ()
    pdf: bool = False
    histogram: bool = False
    claims: str | None = None
    claims_after: tuple[int, ...] = ()
    engine: Engine = "inprocess"
    data: str | None = None


_TABLES = ("from", "experiment", "network", "axis", "table", "tune", "search")


def read_study(source: Path | Tables, assignments: Iterable[str] = ()) -> Study:
    """Read a study file.

    Args:
        source: The file, or its tables; their paths start at the current directory.
        assignments: `table.key=value` strings from --set, which change the experiment.

    Raises:
        ConfigError: The file is invalid; the message names the key, the value found and what is
            allowed.
    """
    path = source if isinstance(source, Path) else Path("study")
    written = read_toml(source) if isinstance(source, Path) else source
    tables, directory = _with_base(written, path.parent.absolute(), "from")
    assignments = list(assignments)
    for assignment in assignments:
        if assignment.partition("=")[0].strip() in ("seed", "name"):
            raise invalid("--set", assignment, "must not set the seed or the name of the runs")
    with error_context(f"{path}:"):
        own = {key: value for key, value in tables.items() if key not in _TABLES}
        keys = read_fields(_Keys, own, _TABLES)
        experiment, experiment_directory = _with_base(
            _table(tables, "experiment"), directory, "[experiment] from"
        )
        if "network" in tables:
            experiment["network"] = _table(tables, "network")
        experiment = with_kept_tolerance(experiment, with_assignments(experiment, assignments))
        views = tables.get("table", {})
        views = views if isinstance(views, list) else [_table(tables, "table")]
        tune = None
        if "tune" in tables:
            with error_context("[tune]"):
                tune = read_fields(Tuning, load_parts(_table(tables, "tune"), directory))
        axes = {axis: _labels(axis, labels) for axis, labels in _table(tables, "axis").items()}
        search = None
        if "search" in tables:
            with error_context("[search]"):
                search = read_fields(Search, load_parts(_table(tables, "search"), directory))
            for label, kind in _BEFORE_SEARCH.items():
                own = dict(axes.get("attack", {}))
                require(label not in own, "[axis.attack] label", label, "must be left to search")
                axes["attack"] = {**own, label: {"attack": {"kind": kind}}}
        claims = keys.claims
        if claims is not None:
            claims = claims if ":" in claims else f"{claims}:claims"
            claims = load_parts({"claims": claims}, directory)["claims"]
        return Study(
            name=keys.name or path.stem,
            experiment=experiment,
            directory=experiment_directory,
            title=keys.title,
            text=keys.text,
            axes=axes,
            seeds=tuple(range(keys.seeds)) if isinstance(keys.seeds, int) else keys.seeds,
            tables=tuple(_table_options(view, directory) for view in views),
            curves=keys.curves,
            pdf=keys.pdf,
            histogram=keys.histogram,
            claims=claims,
            claims_after=keys.claims_after,
            tune=tune,
            search=search,
            engine=keys.engine,
            data=keys.data and str(directory / keys.data),
        )


def _with_base(tables: Tables, directory: Path, key: str) -> tuple[dict[str, Any], Path]:
    """The tables as changes of the file that `from` names, and where relative paths start."""
    changes = dict(tables)
    source = changes.pop("from", None)
    if source is None:
        return changes, directory
    if not isinstance(source, str):
        raise invalid(key, source, "must be the path of a file")
    path = directory / source
    base = read_toml(path)
    require("from" not in base, key, source, "must be a file without `from` of its own")
    return _changed(base, changes), path.parent


def _table_options(table: Tables, directory: Path) -> TableOptions:
    """A [table], with the functions of its values loaded."""
    with error_context("[table]"):
        table = load_parts(table, directory)
        if isinstance(values := table.get("value"), list):
            loaded = [load_parts({"value": value}, directory)["value"] for value in values]
            table = {**table, "value": loaded}
        return read_fields(TableOptions, table)


def _table(tables: Tables, name: str) -> dict[str, Any]:
    table = tables.get(name, {})
    if not isinstance(table, dict):
        raise invalid(name, table, f"must be a table, [{name}]")
    return table


def _labels(axis: str, labels: Any) -> Mapping[str, Tables]:
    """The changes by label; `every = "attacks"` stands for a label for each kind of attack."""
    if not isinstance(labels, dict):
        raise invalid(f"axis.{axis}", labels, f"must be a table, [axis.{axis}]")
    result: dict[str, Any] = {}
    if isinstance(family := labels.get("every"), str):
        families = [name for name in REGISTRIES if name != "preaggregators"]
        if family not in families:
            raise unknown(f"[axis.{axis}] every", family, families)
        key = family.removesuffix("s")
        result = {kind: {key: {"kind": kind}} for kind in REGISTRIES[family].kinds()}
        labels = {label: change for label, change in labels.items() if label != "every"}
    for label, change in labels.items():
        place = f'[axis.{axis}] "{label}"'
        if not isinstance(change, dict):
            requirement = "must be a table with changes, such as { coding.load = 3 }"
            raise invalid(place, change, requirement)
        for key in ("seed", "name"):
            if key in change:
                raise ConfigError(f"{place}: {key} cannot be varied; the study sets it")
    return {**result, **labels}


def _changed(tables: Tables, changes: Tables) -> dict[str, Any]:
    """The tables after changes: a table with a `kind` replaces the old one, others are merged."""
    result = dict(tables)
    for key, change in changes.items():
        old = result.get(key)
        if isinstance(change, Mapping) and "kind" not in change and isinstance(old, Mapping):
            result[key] = _changed(old, change)
        else:
            result[key] = change
    return result
