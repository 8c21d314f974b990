"""Warnings about settings that have no effect together with the other settings."""

from collections.abc import Iterator

from comlad.algorithms.aggregation import PreAggregatorCapabilities
from comlad.algorithms.coding import task_mode
from comlad.algorithms.compression import TopK
from comlad.errors import Notice
from comlad.experiment.experiment import Experiment
from comlad.problems.datasets import SampleData
from comlad.rounds.stages.signs import skipped_decay_notice
from comlad_server.setup.prepared import PreparedRun

# The split that each key of [problem] applies to.
_REQUIRED_SPLITS = {"alpha": "dirichlet", "similarity": "similarity"}


def unused_setting_warnings(experiment: Experiment) -> Iterator[Notice]:
    """Warn about the unused settings of [problem], [aggregator] and [local]."""
    yield from _split_warnings(experiment.problem)

    aggregator = experiment.aggregator
    if experiment.has_validation and not aggregator.uses_validation:
        yield _unused_notice("[problem] validation", "the aggregator does not use it")

    only_rescales = all(PreAggregatorCapabilities.of(each).sparse for each in aggregator.before)
    if experiment.votes and aggregator.before and only_rescales:
        yield _unused_notice("[aggregator] before", "rescaling does not change a majority vote")

    chosen_optimizer = experiment.chosen.get("local", {}).get("optimizer", {})
    skips_unused = experiment.trains_locally and experiment.local.keeps_unused
    if skips_unused and "weight_decay" in chosen_optimizer:
        notice = skipped_decay_notice(chosen_optimizer["weight_decay"])
        yield notice.with_prefix("[local.optimizer] ")


def unused_downlink_warnings(prepared: PreparedRun) -> Iterator[Notice]:
    """Warn about the settings of [downlink] that defeat their own purpose."""
    stage = prepared.method.downlink
    settings = stage.settings
    dimension = prepared.objective.dimension

    if settings.keep is not None:
        count = TopK(settings.keep).kept_count(dimension)
        if count < dimension and not stage.is_sparse_shorter(count, dimension):
            reason = "the indices cost as many bytes as the omitted values"
            yield _unused_notice(f"[downlink] keep = {settings.keep}", reason)

    if settings.permutation == "own" and task_mode(prepared.method.coding) == "rotating":
        reason = "rotating tasks give a device all subsets in turn"
        yield _unused_notice('[downlink] permutation = "own"', reason)


def _split_warnings(problem: object) -> Iterator[Notice]:
    """Warn about each key that configures a split which the run does not use."""
    if not isinstance(problem, SampleData) or type(problem).split_into is not SampleData.split_into:
        return  # a custom split may use any key

    defaults = SampleData()
    for key, split in _REQUIRED_SPLITS.items():
        if getattr(problem, key) != getattr(defaults, key) and problem.split != split:
            yield _unused_notice(f"[problem] {key}", f'problem.split is not "{split}"')


def _unused_notice(setting: str, reason: str) -> Notice:
    """The warning about one setting.

    Warns:
        setting-unused: A setting does not have its intended effect with the other settings, such as
            `problem.alpha` without the Dirichlet split.
            Fix: Remove it, or change the setting that the message names as the cause.
    """
    text = f"{setting} does not have its intended effect, because {reason}; remove it"
    return Notice("setting-unused", text)
