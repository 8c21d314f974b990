"""`comlad bandwidth`: run time-to-accuracy.toml, optionally with custom experiments and links."""

import math
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from comlad.config import error_context, read_toml, require, with_assignments
from comlad.errors import ConfigError
from comlad.experiment import read_experiment_file, write_experiment
from comlad.network import Network
from comlad_lab.study import Changes, RunOptions, Study, study_file
from comlad_lab.study._command import finish_study


def bandwidth(out: Path, as_json: bool, **options: Any) -> None:
    study = bandwidth_study(**options)
    try:
        finish_study(study, RunOptions(), out, as_json, "comlad bandwidth").log_warnings()
    except ConfigError as error:
        if error.key != "table.value" or options.get("accuracy") is None:
            raise
        message = "--accuracy requires a problem that has an accuracy; pass a loss with --target"
        raise ConfigError(message, key="--accuracy", code="conflict") from error


def bandwidth_study(
    files: Sequence[Path] = (),
    *,
    links: Sequence[str] = (),
    uplink: str | None = None,
    downlink: str | None = None,
    loopback: bool = False,
    accuracy: float | None = None,
    target: float | None = None,
    rounds: int | None = None,
    seed: int | None = None,
) -> Study:
    down = [] if downlink is None else [f"downlink={downlink}"]
    rates = [",".join([f"uplink={x}", *down]) for x in (uplink or "").split(",")]
    links = [*links, *(down if uplink is None else rates)]
    require(len({*links}) == len(links), "--link", links, "must not repeat a link")
    require(target is None or math.isfinite(target), "--target", target, "must be a finite number")
    require(accuracy is None or 0 < accuracy <= 1, "--accuracy", accuracy, "must be in (0, 1]")
    goals = {name: x for name, x in (("accuracy", accuracy), ("loss", target)) if x is not None}
    if len(goals) > 1:
        raise ConfigError("pass either --accuracy or --target", key="--target", code="conflict")
    if loopback and (links or goals):
        message = "--loopback only compares bytes; it cannot be combined with links or a target"
        raise ConfigError(message, key="--loopback", code="conflict")
    changes = Changes([] if rounds is None else [f"rounds={rounds}"], seed=seed)
    study = changes.read(study_file("bandwidth" if loopback else "time-to-accuracy"))
    axes = dict(study.axes)
    tables = study.tables
    if files:
        methods, seeds = _methods(files, changes)
        axes["method"] = methods
        study = replace(study, experiment={}, text="", title="Bandwidth", seeds=seeds, curves=())
        own = [method.pop("network", None) for method in methods.values()]
        if not (loopback or links) and any(table is not None for table in own):
            if any(table != own[0] for table in own):
                message = "the experiments have different [network] tables; choose one with --link"
                raise ConfigError(message, key="network", code="mismatch")
            axes["link"] = {"[network]": {"network": own[0]}}
    if links:
        axes["link"] = {link: {"network": _network(link)} for link in links}
    if (files or goals) and not loopback:
        value = next(iter(goals), None)
        goal: Any = goals[value] if value else "common"
        tables = tuple(replace(table, value=value, target=goal) for table in tables)
    return replace(study, axes=axes, tables=tables)


def _network(link: str) -> dict[str, Any]:
    with error_context("--link"):
        if link.endswith(".toml"):
            table = read_toml(Path(link)).get("network")
            directory = Path(link).parent
            require(isinstance(table, dict), "file", link, "must have a [network] table")
        else:
            keys = [part if "=" in part else f"profile={part}" for part in link.split(",")]
            is_one = len({key.partition("=")[0] for key in keys}) == len(keys)
            require(is_one, "value", link, "must set each key once", "repeat --link for each link")
            table = with_assignments({}, keys)
            directory = Path()
        return Network.from_table(table or {}, directory).to_table()


def _methods(
    files: Sequence[Path], changes: Changes
) -> tuple[dict[str, dict[str, Any]], tuple[int]]:
    """The experiments in the files by name, and their common seed."""
    methods: dict[str, dict[str, Any]] = {}
    seeds = {}
    for path in files:
        tables = write_experiment(read_experiment_file(path, changes.assignments))
        name = tables.pop("name")
        seeds[path] = tables.pop("seed")
        name = str(path) if name in methods else name
        if name in methods:
            raise ConfigError(f"{path} is listed more than once", code="conflict")
        methods[name] = tables
    if changes.seed is not None:
        return methods, (changes.seed,)
    if len({*seeds.values()}) > 1:
        found = ", ".join(f"{path}: {seed}" for path, seed in seeds.items())
        message = f"the experiments have different seeds ({found}); choose one with --seed"
        raise ConfigError(message, key="seed", code="mismatch")
    return methods, (seeds[files[0]],)
