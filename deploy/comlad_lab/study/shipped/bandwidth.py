"""`comlad bandwidth`: run bandwidth.toml or links.toml, optionally with custom experiments."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from comlad.config import require
from comlad.errors import ConfigError
from comlad.experiment import read_experiment_file, write_experiment
from comlad_lab.study import Changes, RunOptions, Study, study_file
from comlad_lab.study._command import finish_study


def bandwidth(out: Path, as_json: bool, **options: Any) -> None:
    finish_study(bandwidth_study(**options), RunOptions(), out, as_json, "comlad bandwidth")


def bandwidth_study(
    files: Sequence[Path] = (),
    *,
    rounds: int | None = None,
    seed: int | None = None,
    uplinks: Sequence[str] = (),
    downlink: str | None = None,
    target: float | None = None,
    namespaces: bool = False,
) -> Study:
    """The study that the options of `comlad bandwidth` describe."""
    has_rates = bool(uplinks) or downlink is not None
    distinct = len({*uplinks}) == len(uplinks)
    require(distinct, "--uplink", ",".join(uplinks), "must not repeat a rate")
    if target is not None and not has_rates:
        message = "--target requires --uplink or --downlink"
        raise ConfigError(message, key="--target", code="conflict")
    finite = target is None or math.isfinite(target)
    require(finite, "--target", target, "must be a finite number")
    changes = Changes([] if rounds is None else [f"rounds={rounds}"], seed=seed)
    study = changes.read(study_file("links" if has_rates else "bandwidth"))
    axes, unlimited = dict(study.axes), {"network": {"namespaces": True}}
    if files:
        axes["method"], seeds = _methods(files, changes)
        study = replace(study, experiment={}, text="", seeds=seeds)
    if has_rates:
        axes["link"] = {"unlimited": unlimited, **_links(uplinks, downlink)}
        table = replace(study.tables[0], target="common" if target is None else target)
        study = replace(study, tables=(table,))
    elif namespaces:
        study = replace(study, experiment={**study.experiment, **unlimited})
    return replace(study, axes=axes)


def _links(uplinks: Sequence[str], downlink: str | None) -> dict[str, Mapping[str, Any]]:
    """The overrides of the "link" axis, by label."""
    links: dict[str, Mapping[str, Any]] = {}
    rates: Sequence[str | None] = uplinks or [None]
    for uplink in rates:
        ways = {"uplink": uplink, "downlink": downlink}
        given = {way: rate for way, rate in ways.items() if rate is not None}
        names = [f"{way.removesuffix('link')} {rate}" for way, rate in given.items()]
        links[", ".join(names)] = {"network": given}
    return links


def _methods(
    files: Sequence[Path], changes: Changes
) -> tuple[dict[str, Mapping[str, Any]], tuple[int]]:
    """The experiments in the files by name, and their common seed."""
    methods: dict[str, Mapping[str, Any]] = {}
    seeds = {}
    for path in files:
        tables = write_experiment(read_experiment_file(path, changes.assignments))
        name, seeds[path] = tables.pop("name"), tables.pop("seed")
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
