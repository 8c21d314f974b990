"""`comlad bandwidth`: run time-to-accuracy.toml, optionally with custom experiments and links."""

import math
import sys
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from comlad.config import error_context, read_toml, require, with_assignments
from comlad.errors import ConfigError
from comlad.experiment import describe_default_defense, read_experiment_file, write_experiment
from comlad.network import Network
from comlad_lab.study import Changes, RunOptions, Study, study_file
from comlad_lab.study._command import finish_study


def bandwidth(out: Path, as_json: bool, **options: Any) -> None:
    """Run the study that `bandwidth_study` builds from the options, and print its report."""
    study = bandwidth_study(**options)
    try:
        results = finish_study(
            study, RunOptions(), out, as_json=as_json, command="comlad bandwidth"
        )
    except ConfigError as error:
        if error.key != "table.value" or options.get("accuracy") is None:
            raise
        message = "--accuracy requires a problem that has an accuracy; pass a loss with --target"
        raise ConfigError(message, key="--accuracy", code="conflict") from error
    results.log_warnings()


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
    """Adapt the built-in study to the options of `comlad bandwidth`.

    Args:
        files: Experiment files that replace the built-in methods.
        links: The links to compare. Each is a profile name, a comma-separated list of [network]
            settings, or a TOML file with a [network] table.
        uplink: Comma-separated rates, each of which adds a link.
        downlink: The downlink rate of those links; without `uplink`, it adds one link.
        loopback: Whether to compare only bytes, without emulated links.
        accuracy: The accuracy to reach, in (0, 1].
        target: The loss to reach. Without either goal, custom experiments are compared at the
            best value that all of them reach.
        rounds: The number of rounds per method (default: as in the experiments).
        seed: The seed of all methods (default: as in the experiments).

    Raises:
        ConfigError: The options conflict, or the experiments differ in their seed or network.
    """
    links = [*links, *_links_of_rates(uplink, downlink)]
    require(len(set(links)) == len(links), "--link", links, "must not repeat a link")
    metric, goal = _goal(accuracy, loss=target)
    has_goal = goal is not None
    if loopback and (links or has_goal):
        message = "--loopback only compares bytes; it cannot be combined with links or a target"
        raise ConfigError(message, key="--loopback", code="conflict")

    assignments = []
    if rounds is not None:
        require(rounds >= 1, "--rounds", rounds, "must be at least 1")
        assignments.append(f"rounds={rounds}")
    changes = Changes(assignments, seed=seed)
    study = changes.read(study_file("bandwidth" if loopback else "time-to-accuracy"))

    axes = dict(study.axes)
    if files:
        methods, common_seed = _read_methods(files, changes)
        axes["method"] = methods
        study = replace(
            study, experiment={}, text="", title="Bandwidth", seeds=(common_seed,), curves=()
        )
        networks = [method.pop("network", None) for method in methods.values()]
        has_network = any(network is not None for network in networks)
        if has_network and not loopback and not links:
            if any(network != networks[0] for network in networks):
                message = "the experiments have different [network] tables; choose one with --link"
                raise ConfigError(message, key="network", code="mismatch")
            axes["link"] = {"[network]": {"network": networks[0]}}
    if links:
        axes["link"] = {link: {"network": _network_table(link)} for link in links}

    tables = study.tables
    if (files or has_goal) and not loopback:
        table_target: Any = goal if has_goal else "common"
        tables = tuple(replace(table, value=metric, target=table_target) for table in tables)
    return replace(study, axes=axes, tables=tables)


def _links_of_rates(uplink: str | None, downlink: str | None) -> list[str]:
    """Translate --uplink and --downlink to values of --link."""
    if uplink is None:
        return [] if downlink is None else [f"downlink={downlink}"]
    suffix = "" if downlink is None else f",downlink={downlink}"
    return [f"uplink={rate}{suffix}" for rate in uplink.split(",")]


def _goal(accuracy: float | None, loss: float | None) -> tuple[str | None, float | None]:
    """The metric and the value that the runs should reach; both are None without a goal."""
    require(loss is None or math.isfinite(loss), "--target", loss, "must be a finite number")
    require(accuracy is None or 0 < accuracy <= 1, "--accuracy", accuracy, "must be in (0, 1]")
    if accuracy is not None and loss is not None:
        raise ConfigError("pass either --accuracy or --target", key="--target", code="conflict")

    if accuracy is not None:
        return "accuracy", accuracy
    if loss is not None:
        return "loss", loss
    return None, None


def _network_table(link: str) -> dict[str, Any]:
    """The [network] table for a value of --link."""
    with error_context("--link"):
        if link.endswith(".toml"):
            table = read_toml(Path(link)).get("network")
            directory = Path(link).parent
            require(isinstance(table, dict), "file", link, "must have a [network] table")
        else:
            assignments = [part if "=" in part else f"profile={part}" for part in link.split(",")]
            keys = {assignment.partition("=")[0] for assignment in assignments}
            hint = "repeat --link for each link"
            require(len(keys) == len(assignments), "value", link, "must set each key once", hint)
            table = with_assignments({}, assignments)
            directory = Path()
        return Network.from_table(table or {}, directory).to_table()


def _read_methods(files: Sequence[Path], changes: Changes) -> tuple[dict[str, dict[str, Any]], int]:
    """Read the experiment files. Return a map from labels to experiments, and their common seed."""
    methods: dict[str, dict[str, Any]] = {}
    seeds = {}
    for path in files:
        experiment = read_experiment_file(path, changes.assignments)
        if defense := describe_default_defense(experiment):  # the study sees a named aggregator
            print(f"{path}: {defense}", file=sys.stderr)

        tables = write_experiment(experiment)
        name = tables.pop("name")
        seeds[path] = tables.pop("seed")

        label = str(path) if name in methods else name
        if label in methods:
            raise ConfigError(f"{path} is listed more than once", code="conflict")
        methods[label] = tables

    if changes.seed is not None:
        return methods, changes.seed
    if len(set(seeds.values())) > 1:
        listing = ", ".join(f"{path}: {seed}" for path, seed in seeds.items())
        message = f"the experiments have different seeds ({listing}); choose one with --seed"
        raise ConfigError(message, key="seed", code="mismatch")
    return methods, seeds[files[0]]
