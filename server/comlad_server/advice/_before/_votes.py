"""Warnings about settings with which a vote on signs trains poorly.

A vote follows the gradient only if most honest devices agree on its signs. The result has no
magnitude, so every vote moves a parameter by the same distance.
"""

from collections.abc import Iterator
from math import ceil, prod, sqrt
from typing import cast

import numpy as np

from comlad.algorithms.aggregation import PreAggregatorCapabilities
from comlad.algorithms.coding import cyclic_load, task_mode
from comlad.algorithms.compression import stage_overlaps
from comlad.algorithms.estimators import learns_from_messages
from comlad.algorithms.optimizers import Sgd, StepCapabilities
from comlad.errors import Notice
from comlad.experiment import Experiment
from comlad.problems.datasets import Data, SampleData
from comlad.rng import RandomStream, server_generator
from comlad_server.setup import PreparedRun
from comlad_server.stages import Method

# Fewer votes per parameter cost accuracy; see the short runs in lab/studies/frontier/README.md.
_MIN_VOTES = 20
# The longest step without a warning, if all parameters move. The preset's step has length 2.
_MAX_STEP_LENGTH = 20
# On digits under sign flipping, one local step of AdamW reaches 0.74, and ten steps reach 0.94.
_MIN_STEPS_WITH_MOMENTUM = 10
# Below this overlap, most honest devices abstain in a typical coordinate.
_MIN_OVERLAP = 0.5
# Subsets are non-IID if their classes have this χ² statistic per sample, beyond that of chance.
_MAX_IID_DIVERGENCE = 0.1


def vote_warnings(prepared: PreparedRun) -> Iterator[Notice]:
    """Warn if the aggregator is a vote, and the other settings do not suit it."""
    experiment = prepared.experiment
    if experiment.rounds == 0 or not experiment.votes:
        return
    yield from _non_iid_warnings(prepared)
    yield from _short_run_warnings(experiment, prepared.method)
    yield from _local_momentum_warnings(experiment)
    yield from _step_warnings(experiment, prepared.objective.dimension)
    yield from _defense_warnings(experiment, prepared.method.width)


def _non_iid_warnings(prepared: PreparedRun) -> Iterator[Notice]:
    """Warn if non-IID data makes the honest devices disagree on the signs.

    Warns:
        vote-with-fixed-data: Each device keeps its own data. If that data is non-IID, the honest
            devices disagree, and a majority vote fails.
            Fix: If the devices can share their data, set `coding.tasks = "rotating"`. Otherwise,
            set `problem.validation`, and replace `[aggregator]` with `preset = "validated-fedavg"`.
        vote-without-momentum: A majority vote on non-IID subsets needs momentum, which averages a
            device's gradients over its changing subsets.
            Fix: Set `estimator = { kind = "momentum", biased = true }`, and remove any `[audit]`.
    """
    experiment = prepared.experiment
    computes_all_subsets = cyclic_load(experiment.coding) == experiment.devices.count
    if computes_all_subsets or not _may_be_non_iid(prepared):
        return

    if task_mode(experiment.coding) == "fixed":
        fix = 'set problem.validation, and replace [aggregator] with preset = "validated-fedavg"'
        if experiment.has_device_data:
            fix = f"unless the data is IID, {fix}"
        else:
            sharing = 'if the devices can share their data, set coding.tasks = "rotating"'
            fix = f"{sharing}; otherwise, {fix}"
        yield Notice(
            "vote-with-fixed-data",
            "[aggregator] a majority vote fails on non-IID data if each device keeps the same "
            f"subsets, because the honest devices then disagree; {fix}",
        )
    elif not experiment.estimator.has_momentum:
        fix = 'set estimator = { kind = "momentum", biased = true }'
        if experiment.audit is not None:
            fix += ", and remove [audit]"
        yield Notice(
            "vote-without-momentum",
            "[estimator] a majority vote on non-IID subsets needs momentum, which averages each "
            f"device's tasks; {fix}",
        )


def _may_be_non_iid(prepared: PreparedRun) -> bool:
    """Return False if the server knows that all subsets have about the same distribution."""
    problem = prepared.experiment.problem
    if prepared.experiment.has_device_data or not isinstance(problem, SampleData):
        return True
    if problem.split_kind == "iid":
        return False
    if problem.owner is not None or problem.split == "owner":
        return True
    if prepared.data.has_classes and prepared.data.train["labels"].ndim == 1:
        return _class_divergence(prepared.data) > _MAX_IID_DIVERGENCE
    return True


def _class_divergence(data: Data) -> float:
    """Pearson's χ² statistic of subsets and classes per sample, less the part due to chance."""
    _, labels, totals = np.unique(data.train["labels"], return_inverse=True, return_counts=True)
    sizes = data.train["sizes"].astype(np.intp)
    subsets = np.split(labels, sizes[sizes > 0].cumsum()[:-1])

    statistic = 0.0
    for subset in subsets:
        expected = totals * len(subset) / len(labels)
        observed = np.bincount(subset, minlength=len(totals))
        statistic += float(np.sum((observed - expected) ** 2 / expected))

    # For random subsets, the mean of χ² is its degrees of freedom, and its variance is twice that.
    degrees = (len(subsets) - 1) * (len(totals) - 1)
    by_chance = degrees + 3 * sqrt(2 * degrees)
    return (statistic - by_chance) / len(labels)


def _short_run_warnings(experiment: Experiment, method: Method) -> Iterator[Notice]:
    """Warn if each parameter moves only a few times.

    Warns:
        too-few-votes: The majority vote updates each parameter fewer than 20 times, which is too
            few to train well.
            Fix: Increase `rounds`, or compress less.
    """
    per_round = method.expected_changes(experiment.devices.participants)
    needed_rounds = ceil(_MIN_VOTES * method.width / per_round)
    votes = round(experiment.rounds * per_round / method.width)
    if votes < _MIN_VOTES:
        fix = f"set rounds to at least {needed_rounds:,}"
        if experiment.rounds >= _MIN_VOTES:
            fix += ", or compress less"
        yield Notice(
            "too-few-votes",
            f"[aggregator] a majority vote needs at least {_MIN_VOTES} votes per parameter to "
            f"train well, but this run has about {votes}; {fix}",
        )


def _local_momentum_warnings(experiment: Experiment) -> Iterator[Notice]:
    """Warn if both the local optimizer and the estimator have momentum.

    Warns:
        vote-with-double-momentum: The local optimizer's momentum adds to the estimator's, which
            delays the signs of a majority vote.
            Fix: Remove `[local]`, or increase `local.steps`.
    """
    local = experiment.local
    if local.optimizer is None or local.optimizer.stateless or not local.optimizer.moment_names:
        return
    if experiment.estimator.has_momentum and local.steps < _MIN_STEPS_WITH_MOMENTUM:
        yield Notice(
            "vote-with-double-momentum",
            "[local] the optimizer's momentum adds to the estimator's, which delays the signs of a "
            "majority vote; remove [local], or set local.steps to at least "
            f"{_MIN_STEPS_WITH_MOMENTUM}",
        )


def _step_warnings(experiment: Experiment, dimension: int) -> Iterator[Notice]:
    """Warn if the learning rate is too large for a vector of signs.

    Warns:
        vote-step-too-long: A majority vote moves every parameter by the whole learning rate, which
            is too far for a model of this size.
            Fix: Set `step = { kind = "normalized-sgd", learning_rate = 1.0, cosine = true }`.
    """
    if not StepCapabilities.of(experiment.step).like_sgd:
        return
    rate = cast("Sgd", experiment.step).learning_rate
    if rate * sqrt(dimension) > _MAX_STEP_LENGTH:
        yield Notice(
            "vote-step-too-long",
            f"[step] a majority vote moves each parameter by the whole learning rate of {rate:g}, "
            'whatever its gradient; set step = { kind = "normalized-sgd", learning_rate = 1.0, '
            "cosine = true }",
        )


def _defense_warnings(experiment: Experiment, width: int) -> Iterator[Notice]:
    """Warn about pre-aggregators without an effect, and about votes with few voters.

    Warns:
        vote-ignores-clipping: Clipping does not change any sign, so it has no effect on a majority
            vote.
            Fix: Remove `aggregator.before`.
        vote-with-sparse-updates: Few devices vote on each coordinate, so training stalls, and a
            few attackers can win the vote.
            Fix: Use the compressor `round-robin`, which gives all devices the same coordinates.
            Without error feedback, also set `estimator.biased = true`.
    """
    before = experiment.aggregator.before
    only_rescales = all(PreAggregatorCapabilities.of(each).sparse for each in before)
    if not only_rescales:
        return
    if before:
        yield Notice(
            "vote-ignores-clipping",
            "[aggregator] before only rescales the updates, which does not change a majority "
            "vote; remove aggregator.before",
        )

    # With a state per device on the server, the aggregator receives dense vectors.
    if not experiment.devices.tolerated or experiment.estimator.state_size.server:
        return
    rng = server_generator(0, RandomStream.DATA)
    if prod(stage_overlaps(experiment.compressor, width, rng)) < _MIN_OVERLAP:
        fix = "use the compressor round-robin, which gives all devices the same coordinates"
        if not learns_from_messages(experiment.estimator):
            fix += ", with estimator.biased = true"
        yield Notice(
            "vote-with-sparse-updates",
            "[compressor] most values are zero, in different coordinates on each device, so most "
            f"coordinates get too few votes to move, and a few attackers can win the others; {fix}",
        )
