"""The advice for a model that has come out badly. It depends on the symptom and on the experiment.

The defense is examined before the learning rate. If an attacker or a robust aggregator pulls the
model in the wrong direction, smaller steps only make it learn less.

For each piece of advice, a test follows it and sees the model improve.
"""

from dataclasses import replace
from typing import Any, cast

import numpy as np

from comlad.algorithms.aggregation import Aggregation, Context
from comlad.algorithms.coding import Cyclic, DecodableCoding, cyclic_load
from comlad.algorithms.estimators import ESTIMATORS, ByzDm21
from comlad.config import fresh_copy
from comlad.errors import ConfigError
from comlad.experiment import ROBUST_LINE, Experiment, robust_aggregator
from comlad.problems import Pretrained
from comlad.problems.datasets import weights_by_samples
from comlad.rng import RandomStream, server_generator
from comlad_server.records import Symptom
from comlad_server.setup._job_summary import class_sizes
from comlad_server.setup._loaded import LoadedRun

# Under sign flipping, this load restores the accuracy of the IID split with 5, 10 and 40 devices.
_FIRST_LOAD = 3
# A class is rare if a different one has more than this many times as many samples.
_RARE_FACTOR = 3
_TRIAL_COLUMNS = 4
_IN_SCRIPT = ", in the script or in step.learning_rate"
_WEIGHT_CLASSES = 'set [problem] class_weights = "balanced"'
_DISCARDS_DATA = "the robust aggregator discards unusual honest updates"


def advise(run: LoadedRun, symptom: Symptom) -> str:
    """Suggest a change of the experiment, as the end of a warning or an error."""
    experiment = run.experiment
    if symptom is Symptom.IMBALANCED and _lacks_class_weights(experiment):
        return _WEIGHT_CLASSES

    on_training = _advise_on_training(run, symptom)
    # A robust aggregator limits every step, so it takes a large learning rate to diverge.
    if symptom is Symptom.DIVERGING and not experiment.is_undefended:
        return on_training
    if _needs_stronger_aggregator(experiment):
        return _advise_on_attack(run, otherwise=on_training)
    if _filters_updates(experiment):
        return _advise_on_unusual_data(run, otherwise=on_training)
    return on_training


def _advise_on_training(run: LoadedRun, symptom: Symptom) -> str:
    """The advice if neither an attack nor the defense is the cause."""
    if symptom in (Symptom.DIVERGING, Symptom.UNSTABLE):
        return _advise_smaller_steps(run)
    if symptom is Symptom.IMBALANCED:
        return "add samples of that class, or raise its weight in [problem] class_weights"
    can_weight = _lacks_class_weights(run.experiment) and _has_rare_class(run)
    if symptom is Symptom.LOST_CLASSES and can_weight:
        return _WEIGHT_CLASSES
    if symptom is Symptom.MEMORIZING:
        return "the model fits only its training samples, so check the labels and the test set"
    where = _IN_SCRIPT if run.experiment.uses_scripts else ""
    return f"try more rounds or a larger learning rate{where}"


def _advise_smaller_steps(run: LoadedRun) -> str:
    experiment = run.experiment
    where = _IN_SCRIPT if experiment.uses_scripts else ""
    remedies = [f"try a smaller learning rate{where}"]

    is_byz_dm21 = ESTIMATORS.builtin_kind(experiment.estimator) == "byz-dm21"
    # The step size limit is highest at η = 2/3.
    if is_byz_dm21 and cast("ByzDm21", experiment.estimator).eta < 2 / 3:
        remedies.append("a larger estimator.eta (which raises the step size limit of byz-dm21)")

    encoding = run.data.encoding
    can_scale = not isinstance(experiment.problem, Pretrained)
    is_unscaled = encoding is not None and encoding.scales is None
    if can_scale and is_unscaled and run.data.held_out:
        features = run.data.held_out["features"]
        if features.dtype != np.uint8 and np.abs(features).max() > 1:
            remedies.append("[problem] standardize = true")
    return ", or ".join(remedies)


def _lacks_class_weights(experiment: Experiment) -> bool:
    """Return True if the problem has the key `class_weights`, but it is not set."""
    return getattr(experiment.problem, "class_weights", True) is None


def _has_rare_class(run: LoadedRun) -> bool:
    sizes = class_sizes(run).values()
    return bool(sizes) and min(sizes) < max(sizes) / _RARE_FACTOR


# The defense.


def _needs_stronger_aggregator(experiment: Experiment) -> bool:
    """Return True if the run has attackers, and could use the default defense but does not."""
    has_other_defense = experiment.audit or isinstance(experiment.coding, DecodableCoding)
    if has_other_defense or not experiment.devices.byzantine_count:
        return False
    default = Aggregation.from_table(robust_aggregator())
    return experiment.aggregator != default and _is_valid(experiment, aggregator=default)


def _advise_on_attack(run: LoadedRun, otherwise: str) -> str:
    advice = f"the attack may have defeated the aggregator: set {ROBUST_LINE}"
    # On non-IID subsets, the default defense alone is no better than the mean.
    if run.experiment.keeps_subsets and (coding := _coding_settings(run)):
        return f"{advice} and {coding}"
    return f"{advice}; if the model is also bad without attackers, {otherwise}"


def _filters_updates(experiment: Experiment) -> bool:
    """Return True if the aggregator discards or shrinks the updates that differ from the others."""
    aggregator = experiment.aggregator
    if aggregator.only_averages:
        return False
    has_no_outliers_to_remove = aggregator.uses_f and experiment.devices.tolerated == 0
    return not (has_no_outliers_to_remove and _is_mean_without_attackers(experiment))


def _is_mean_without_attackers(experiment: Experiment) -> bool:
    """Try the aggregator with f = 0. The trimmed mean then keeps all updates, but Krum only one."""
    rng = server_generator(0, RandomStream.DATA)
    vectors = rng.standard_normal((experiment.devices.participants, _TRIAL_COLUMNS))
    try:
        aggregate = fresh_copy(experiment.aggregator)(vectors, Context(f=0, generator=rng))
    except Exception:  # a custom aggregator may need real updates, so nothing shows that it filters
        return True
    return np.allclose(aggregate, vectors.mean(axis=0))


def _advise_on_unusual_data(run: LoadedRun, otherwise: str) -> str:
    """The advice if non-IID data may have made honest devices look like attackers."""
    experiment = run.experiment
    devices = experiment.devices
    remedy = "make the devices' data more alike"
    if experiment.aggregator.uses_f and devices.tolerated > devices.byzantine_count:
        remedy = "lower devices.tolerate if you expect fewer attackers"

    if experiment.has_device_data:  # the server cannot see them, and coding is impossible
        return (
            f"if the devices' data are non-IID, {_DISCARDS_DATA}: {remedy}; otherwise {otherwise}"
        )
    if coding := _coding_settings(run):
        return f"the subsets are non-IID, and {_DISCARDS_DATA}: set {coding}"
    if _is_non_iid(run) and experiment.keeps_subsets:
        return f"the subsets are non-IID, and {_DISCARDS_DATA}: {remedy}"
    return otherwise


def _coding_settings(run: LoadedRun) -> str | None:
    """The settings that give each device more of the non-IID subsets; None if there are none."""
    experiment = run.experiment
    load = cyclic_load(experiment.coding)
    count = experiment.devices.count
    if load is None or load == count or experiment.has_device_data or not _is_non_iid(run):
        return None
    higher_load = min(max(2 * load, _FIRST_LOAD), count)

    # These settings tie each subset to one device.
    problem: Any = experiment.problem
    changes = {}
    if getattr(problem, "split_among", None) == "honest":
        changes["split_among"] = "all"
    if weights_by_samples(problem):
        changes["weights"] = "equal"
    if changes:
        problem = replace(problem, **changes)
    if not _is_valid(experiment, coding=Cyclic(load=higher_load), problem=problem):
        return None

    settings = [f"coding.load = {higher_load}"]
    settings += [f'problem.{key} = "{value}"' for key, value in changes.items()]
    return " and ".join(settings)


def _is_non_iid(run: LoadedRun) -> bool:
    """Return True if the server has split the samples by their labels or their owners."""
    problem = run.experiment.problem
    if split := getattr(problem, "split", None):
        return bool(split != "iid")
    # These are the data whose default split is not IID.
    are_images = run.data.has_classes and run.data.train["features"].ndim > 2
    return are_images or getattr(problem, "owner", None) is not None


def _is_valid(experiment: Experiment, **changes: Any) -> bool:
    try:
        replace(experiment, **changes)
    except ConfigError:
        return False
    return True
