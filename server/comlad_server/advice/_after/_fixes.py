"""The advice for a model that has come out badly. It depends on the symptom and on the experiment.

The defense is examined before the learning rate. If an attacker or a robust aggregator pulls the
model in the wrong direction, smaller steps only make it learn less. Under an attack, the advice
therefore always names the defense.

For each piece of advice, a test follows it and sees the model improve.
"""

from dataclasses import replace
from enum import Enum, auto
from typing import Any, cast

import numpy as np

from comlad.algorithms.aggregation import Aggregation, Context
from comlad.algorithms.coding import Cyclic, DecodableCoding, cyclic_load
from comlad.algorithms.estimators import ESTIMATORS, ByzDm21, Vector
from comlad.config import fresh_copy, inline_toml
from comlad.errors import ConfigError
from comlad.experiment import (
    Experiment,
    aggregator_line,
    audited_aggregator,
    robust_aggregator,
    suggest_default_defense,
    worker_momentum,
)
from comlad.problems import Pretrained
from comlad.problems.datasets import SampleData, weights_by_samples
from comlad.rng import RandomStream, server_generator
from comlad.rounds import Audit
from comlad_server.advice._after._model_facts import class_sizes
from comlad_server.setup import PreparedRun

# Under sign flipping, this load restores the accuracy of the IID split with 5, 10 and 40 devices.
_FIRST_LOAD = 3
# A class is rare if a different one has more than this many times as many samples.
_RARE_FACTOR = 3
_TRIAL_COLUMNS = 4
_IN_SCRIPT = ", in the script or in step.learning_rate"
_WEIGHT_CLASSES = 'set [problem] class_weights = "balanced"'
_CLIPPED_MEAN_LINE = aggregator_line(audited_aggregator())
_DISCARDS_DATA = "the robust aggregator discards unusual honest updates"


class Symptom(Enum):
    """The way in which a model is bad, on which the advice depends."""

    DIVERGING = auto()  # its loss is not finite, or has grown by orders of magnitude
    UNSTABLE = auto()  # it has become worse, or its loss has risen on the way
    GUESSING = auto()  # it is at chance level, although its loss is steady
    MEMORIZING = auto()  # it is at chance level, although it fits its training samples
    LOST_CLASSES = auto()  # it misses some classes, although its loss is steady
    IMBALANCED = auto()  # it neglects the rare classes


def suggest_fix(run: PreparedRun, model: Vector, symptom: Symptom) -> str:
    """Suggest a change of the experiment, as the end of a warning or an error."""
    if symptom is Symptom.GUESSING and _has_overwritten_initialization(run, model):
        symptom = Symptom.UNSTABLE  # the network has died between two evaluations

    experiment = run.experiment
    on_training = _advise_on_training(run, symptom)
    # A robust aggregator limits every step, so it takes a large learning rate to diverge.
    may_miss_attack = experiment.audit is not None and experiment.devices.byzantine_count > 0
    limits_steps = not (experiment.is_undefended or may_miss_attack)
    has_large_steps = symptom is Symptom.DIVERGING and limits_steps
    needs_weights = symptom is Symptom.IMBALANCED and _lacks_class_weights(experiment)
    suspects_training = has_large_steps or needs_weights

    devices = experiment.devices
    if devices.tolerated < devices.byzantine_count and experiment.audit is None:
        return _advise_on_tolerance(run)
    if devices.byzantine_count:
        return _advise_under_attack(run, on_training, suspects_training=suspects_training)
    # Real attackers are not in devices.byzantine.
    if experiment.is_undefended and _can_use_default_aggregator(experiment):
        defense = suggest_default_defense(experiment)
        return f"{on_training}; the mean is not a defense, so if a device attacks, set {defense}"
    if _filters_updates(experiment) and not suspects_training:
        return _advise_on_unusual_data(run, otherwise=on_training)
    return on_training


@np.errstate(over="ignore", invalid="ignore")  # an attack may have ruined the model
def _has_overwritten_initialization(run: PreparedRun, model: Vector) -> bool:
    """Return True if the model is further from a nonzero initial model than zero is."""
    try:
        initial = run.initial_model()
    except (ConfigError, OSError):  # its file has been removed since the run began
        return False
    return bool(0 < np.linalg.norm(initial) < np.linalg.norm(model - initial))


def _advise_on_training(run: PreparedRun, symptom: Symptom) -> str:
    """The advice if neither an attack nor the defense is the cause."""
    if symptom in (Symptom.DIVERGING, Symptom.UNSTABLE):
        return _advise_smaller_steps(run)
    if symptom is Symptom.IMBALANCED and _lacks_class_weights(run.experiment):
        return _WEIGHT_CLASSES
    if symptom is Symptom.IMBALANCED:
        return "add samples of that class, or raise its weight in [problem] class_weights"
    can_weight = _lacks_class_weights(run.experiment) and _has_rare_class(run)
    if symptom is Symptom.LOST_CLASSES and can_weight:
        return _WEIGHT_CLASSES
    if symptom is Symptom.MEMORIZING:
        return "the model fits only its training samples, so check the labels and the test set"
    where = _IN_SCRIPT if run.experiment.uses_scripts else ""
    return f"try more rounds or a larger learning rate{where}"


def _advise_smaller_steps(run: PreparedRun) -> str:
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


def _has_rare_class(run: PreparedRun) -> bool:
    sizes = class_sizes(run).values()
    return bool(sizes) and min(sizes) < max(sizes) / _RARE_FACTOR


# The defense.


def _advise_under_attack(run: PreparedRun, on_training: str, *, suspects_training: bool) -> str:
    """Name the defense and its fix. The more likely cause comes first."""
    experiment = run.experiment
    if isinstance(experiment.coding, DecodableCoding):
        return f"the gradient code is an exact defense unless decoding fails, so {on_training}"

    on_defense = f"the attack may have defeated the defense: {_stronger_defense(run)}"
    training_first = f"{on_training}; if the model is good without attackers, {on_defense}"
    defense_first = f"{on_defense}; if the model is also bad without attackers, {on_training}"
    if suspects_training:
        return training_first
    if experiment.audit is not None:
        return defense_first
    if _can_use_default_aggregator(experiment):
        return on_defense if _first_coding_settings(run) else defense_first
    if experiment.keeps_subsets and _filters_updates(experiment):
        return _advise_on_unusual_data(run, otherwise=training_first)
    return defense_first if _coding_settings(run) else training_first


def _advise_on_tolerance(run: PreparedRun) -> str:
    devices = run.experiment.devices
    attackers = devices.byzantine_count
    settings = [f"devices.tolerate = {attackers}"]
    if isinstance(run.experiment.coding, DecodableCoding):
        settings.append(f"a coding.load of at least {2 * attackers + 1}")
    else:
        settings += _default_defense_settings(run)
    problem = f"the defense tolerates {devices.tolerated} of {attackers} attackers"
    return f"{problem}: set {' and '.join(settings)}"


def _stronger_defense(run: PreparedRun) -> str:
    """The next step: the default defense, momentum, a higher load, audits, or more audits."""
    experiment = run.experiment
    if experiment.audit is not None:
        return f"set audit.per_round = {experiment.devices.participants} and {_CLIPPED_MEAN_LINE}"
    if settings := _default_defense_settings(run) or _momentum_settings(experiment):
        return f"set {' and '.join(settings)}"
    if coding := _coding_settings(run):
        return f"set {coding}; a strong attack may need a load close to {experiment.devices.count}"

    clipped_mean = Aggregation.from_table(audited_aggregator())
    can_recompute = not (experiment.has_device_data or experiment.uses_scripts)
    if can_recompute and _is_valid(experiment, audit=Audit(), aggregator=clipped_mean):
        return f"set audit.per_round = 1 and {_CLIPPED_MEAN_LINE}"
    if experiment.estimator.has_momentum:  # momentum starts slowly
        return "attackers slow the training, so increase rounds and use larger batches"
    return "attackers hide in the noise of the honest updates, so use larger batches"


def _default_defense_settings(run: PreparedRun) -> list[str]:
    """The settings of the default defense that the run lacks, and could use."""
    settings = []
    if _can_use_default_aggregator(run.experiment):
        settings.append(suggest_default_defense(run.experiment))
    # On non-IID subsets, the default aggregator alone is no better than the mean.
    if coding := _first_coding_settings(run):
        settings.append(coding)
    return settings


def _momentum_settings(experiment: Experiment) -> list[str]:
    """The settings that average out the noise of minibatches, or of Com-LAD's tasks and masks."""
    momentum = worker_momentum(experiment.devices, experiment.step)
    if not momentum or experiment.trains_locally or "estimator" in experiment.chosen:
        return []

    estimator = f"estimator = {inline_toml(momentum)}"
    if experiment.preset_name == "com-lad" and not experiment.overridden_tables:
        return [estimator, 'coding.tasks = "rotating"', 'compressor.index = "common"']
    if experiment.sampling.batch_size is not None and not experiment.estimator.has_momentum:
        return [estimator]
    return []


def _first_coding_settings(run: PreparedRun) -> str | None:
    return _coding_settings(run) if run.experiment.keeps_subsets else None


def _can_use_default_aggregator(experiment: Experiment) -> bool:
    """Return True if the run could use the default aggregator, but does not."""
    if experiment.audit or isinstance(experiment.coding, DecodableCoding):
        return False
    default = Aggregation.from_table(robust_aggregator(trains_locally=experiment.trains_locally))
    return experiment.aggregator != default and _is_valid(experiment, aggregator=default)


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


def _advise_on_unusual_data(run: PreparedRun, otherwise: str) -> str:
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


def _coding_settings(run: PreparedRun) -> str | None:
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


def _is_non_iid(run: PreparedRun) -> bool:
    """Return True if the server has split the samples by their labels or their owners."""
    problem = run.experiment.problem
    return isinstance(problem, SampleData) and problem.split_kind != "iid"


def _is_valid(experiment: Experiment, **changes: Any) -> bool:
    try:
        replace(experiment, **changes)
    except ConfigError:
        return False
    return True
