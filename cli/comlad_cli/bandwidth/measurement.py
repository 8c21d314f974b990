"""`comlad bandwidth`: run time-to-accuracy.toml, optionally with custom experiments and links."""

import json
import math
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from comlad.config.checks import error_context, require
from comlad.config.overrides import Override
from comlad.errors import ConfigError
from comlad.experiment.experiment import Experiment
from comlad.experiment.toml_tables import read_experiment
from comlad.problems import as_launcher
from comlad.rounds.evaluation import SITE_PREFIX
from comlad_cli.bandwidth.comparison import Goal, comparison_json, print_comparison
from comlad_cli.bandwidth.files import files_by_label, read_method
from comlad_cli.bandwidth.links import network_table
from comlad_cli.study.cells import Cells
from comlad_cli.study.command import Changes, complete_study, report_results
from comlad_cli.study.file import Study, study_file
from comlad_cli.study.grid import StudyResults
from comlad_cli.study.options import Best, TableOptions
from comlad_cli.study.report import StudyReport
from comlad_cli.study.runner import RunOptions
from comlad_cli.study.script_models import ScriptModels
from comlad_deploy.hosts.destination import parse_hosts
from comlad_deploy.local import check_can_run
from comlad_server.setup.checks import check_weights
from comlad_server.setup.features.scripts import check_local_devices
from comlad_server.setup.prepare import prepare

# The metrics that the tables of bandwidth.toml name.
_USUAL_METRICS = ("loss", "accuracy")
# The table for timed runs that have no target to reach.
_TOTALS = TableOptions(value=("seconds", "uplink_bytes"), title="Equal rounds", at="rounds")


def measure_bandwidth(out: Path, as_json: bool, **options: Any) -> None:
    """Run the study that `bandwidth_study` builds from the options, and print its answer."""
    study = bandwidth_study(**options)
    if options["files"]:
        with TemporaryDirectory(prefix="comlad-") as scratch:
            script_models = ScriptModels(Path(scratch), first_may_be_unseeded=True)
            _check_methods(study, script_models, needs_accuracy=options["accuracy"] is not None)

    # Real links change over time, so an earlier measurement cannot stand in for a new one.
    run_options = RunOptions(hidden=as_json, use_cache=not study.hosts, allows_unseeded_script=True)
    # The tables are chosen after the runs, because only a run shows what a script reports.
    results = complete_study(replace(study, tables=()), out, run_options)
    goal = _choose_goal(results, study.tables[0])
    tables = study.tables
    if options["loopback"]:
        tables = _byte_tables(tables, results, goal)
    elif goal.target is None:
        tables = (_TOTALS,)
    else:
        tables = tuple(replace(table, value=goal.metric, best=goal.best) for table in tables)

    if len(study.axes["method"]) == 1 and study.tables[0].target == "common":
        goal = Goal(goal.metric, goal.best)  # a single method is shown with its whole run

    def show(report: StudyReport) -> None:
        if as_json:
            answer = {"comparison": comparison_json(results, goal)}
            print(json.dumps(report.to_json(curves=False) | answer, indent=2))
            return
        if results.finished:
            print_comparison(results, goal)
        report.print_caveats()
        print(f"Full report: {out / study.name}.md")

    results = replace(results, study=replace(study, tables=tables))
    results.log_warnings(out)
    report_results(results, out, as_json=False, command="comlad bandwidth", show=show)


def bandwidth_study(
    files: Sequence[Path] = (),
    *,
    overrides: Sequence[Override] = (),
    links: Sequence[str] = (),
    hosts: str | None = None,
    loopback: bool = False,
    accuracy: float | None = None,
    target: float | None = None,
    rounds: int | None = None,
    seed: int | None = None,
) -> Study:
    """Adapt the built-in study to the options of `comlad bandwidth`.

    Args:
        files: Experiment files that replace the built-in methods. The first is the baseline.
        overrides: The changes that --set makes to each file.
        links: The links to compare. Each is a profile name, a comma-separated list of [network]
            settings, or a TOML file with a [network] table.
        hosts: The value of --hosts. The real links to these hosts replace the emulated ones.
        loopback: Whether to compare only bytes, without emulated links.
        accuracy: The accuracy to reach, in (0, 1].
        target: The loss to reach. Without either goal, custom experiments are compared at the
            best value that all of them keep at their end.
        rounds: The number of rounds per method (default: as in the experiments).
        seed: The seed of all methods (default: as in the experiments).

    Raises:
        ConfigError: The options conflict, or the experiments differ in their seed or network.
    """
    metric, goal = _requested_goal(accuracy, loss=target)
    has_goal = goal is not None
    if loopback and (links or has_goal):
        message = "--loopback only compares bytes; it cannot be combined with links or a target"
        raise ConfigError(message, key="--loopback", code="conflict")
    if hosts is not None and (links or loopback):
        message = "--hosts measures real links, so it cannot be combined with --link or --loopback"
        raise ConfigError(f"{message}; remove one of them", key="--hosts", code="conflict")

    if overrides and not files:
        message = "the built-in methods are fixed; pass experiment files with --set"
        raise ConfigError(message, key="--set", code="conflict")

    new_rounds = []
    if rounds is not None:
        require(rounds >= 1, "--rounds", rounds, "must be at least 1")
        new_rounds.append(Override("rounds", rounds))
    changes = Changes(new_rounds, seed=seed, hosts=parse_hosts(hosts))
    study = changes.read(study_file("bandwidth" if loopback else "time-to-accuracy"))

    axes = dict(study.axes)
    if files:
        methods, common_seed = _read_methods(files, [*overrides, *new_rounds], seed)
        axes["method"] = methods
        study = replace(
            study, experiment={}, text="", title="Bandwidth", seeds=(common_seed,), curves=()
        )
    if study.hosts:  # a method keeps any [network], so that the study refuses it
        axes["link"] = {"the hosts": {}}
    elif files:
        networks = [method.pop("network", None) for method in methods.values()]
        has_network = any(network is not None for network in networks)
        if has_network and not loopback and not links:
            if any(network != networks[0] for network in networks):
                message = "the experiments have different [network] tables; choose one with --link"
                raise ConfigError(message, key="network", code="mismatch")
            axes["link"] = {"[network]": {"network": networks[0]}}
    if links:
        axes["link"] = {link: {"network": network_table(link)} for link in links}

    tables = study.tables
    if (files or has_goal) and not loopback:
        table_target: Any = goal if has_goal else "common"
        tables = tuple(replace(table, value=metric, target=table_target) for table in tables)
    return replace(study, axes=axes, tables=tables)


def _check_methods(study: Study, script_models: ScriptModels, *, needs_accuracy: bool) -> None:
    """Raise ConfigError if a method cannot run, so that no other method is trained in vain."""
    # One link per method suffices.
    variants = {variant.labels["method"]: variant for variant in study.variants()}
    for method, variant in variants.items():
        tables = study.run_of(variant, study.seeds[0])
        with error_context(f"{method}:"):
            experiment = read_experiment(tables)
            if experiment.needs_script_model:
                experiment = replace(experiment, script_model=script_models.file_for(experiment))
            _check_method(experiment, is_local=not study.hosts, needs_accuracy=needs_accuracy)


@as_launcher()
def _check_method(experiment: Experiment, *, is_local: bool, needs_accuracy: bool) -> None:
    prepared = prepare(experiment)
    check_local_devices(experiment)
    check_weights(prepared)
    if is_local:  # hosts are checked before their first run
        check_can_run(prepared)

    may_report_accuracy = experiment.uses_scripts
    if needs_accuracy and not may_report_accuracy:
        metrics = prepared.evaluate(prepared.initial_model())
        if "accuracy" not in metrics:
            problem = "--accuracy requires a problem that has an accuracy"
            message = f"{problem}; pass a loss with --target"
            raise ConfigError(message, key="--accuracy", code="conflict")


def _choose_goal(results: StudyResults, table: TableOptions) -> Goal:
    """Choose a metric that all finished runs have, and the target for the study's first table."""
    ranked = _ranked_metrics(results)
    shared = [name for name in ranked if all(name in run.metrics for run in results.finished)]
    usual_metric = next(iter(shared), results.default_metric if results.metrics else None)
    whole_runs = Goal(usual_metric, ranked.get(usual_metric or ""))
    if table.target is None:
        return whole_runs

    if table.value is not None:
        shared = [name for name in shared if name.removeprefix(SITE_PREFIX) == table.value]
    if shared:
        metric = shared[0]
        target = Cells(results, replace(table, value=metric, best=ranked[metric])).target
        if target is not None and not math.isnan(target):
            return Goal(metric, ranked[metric], target)
    return whole_runs


def _byte_tables(
    tables: Sequence[TableOptions], results: StudyResults, goal: Goal
) -> tuple[TableOptions, ...]:
    """Adapt the tables of --loopback to runs whose metric is not the server's loss or accuracy."""
    if goal.metric in _USUAL_METRICS:
        return tuple(tables)

    totals = tuple(name for name in tables[0].values if name not in _USUAL_METRICS)
    adapted = [replace(tables[0], value=totals)]
    # The metric gets its own tables, because `best` applies to all columns of a table.
    has_one_method = len(results.runs) == 1  # then no cell is marked as the best
    if goal.metric is not None and (goal.best is not None or has_one_method):
        adapted += [replace(table, value=goal.metric, best=goal.best) for table in tables]
    return tuple(adapted)


def _ranked_metrics(results: StudyResults) -> dict[str, Best]:
    """Map the runs' metrics to their best value, in order of preference.

    A custom metric, such as a Dice score, is included only if [evaluation] ranks models by it.
    """
    ranked: dict[str, Best] = {}
    for prefix in ("", SITE_PREFIX):
        ranked[f"{prefix}accuracy"] = "largest"
        ranked[f"{prefix}perplexity"] = "smallest"
        ranked[f"{prefix}loss"] = "smallest"

    for method in results.study.axes["method"].values():
        evaluation = method.get("evaluation", {})
        if "maximize" in evaluation:
            ranked.setdefault(evaluation["maximize"], "largest")
        if "minimize" in evaluation:
            ranked.setdefault(evaluation["minimize"], "smallest")
    return {name: best for name, best in ranked.items() if name in results.metrics}


def _requested_goal(accuracy: float | None, loss: float | None) -> tuple[str | None, float | None]:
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


def _read_methods(
    files: Sequence[Path], overrides: Sequence[Override], seed: int | None
) -> tuple[dict[str, dict[str, Any]], int]:
    """Read the experiment files. Return a map from labels to experiments, and their common seed."""
    methods: dict[str, dict[str, Any]] = {}
    seeds = {}
    if seed is not None:  # start_from may depend on the seed
        overrides = [*overrides, Override("seed", seed)]
    for label, path in files_by_label(files).items():
        experiment = read_method(path, overrides)
        seeds[path] = experiment.seed
        tables = dict(experiment.chosen)
        tables.pop("name", None)  # a study sets the name and the seed of each run
        tables.pop("seed", None)
        methods[label] = tables

    if len(set(seeds.values())) > 1:
        listing = ", ".join(f"{path}: {seed}" for path, seed in seeds.items())
        message = f"the experiments have different seeds ({listing}); choose one with --seed"
        raise ConfigError(message, key="seed", code="mismatch")
    return methods, seeds[files[0]]
