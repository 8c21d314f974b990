"""Load the data of an experiment, validate it, and fill in the defaults that depend on it.

With `data = "devices"`, the server loads at most a test set. The feature scales and the devices'
samples are added later, by the `with_…` functions.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from typing import Any, cast

import numpy as np

from comlad.coding import DecodableCoding, coded_dtype
from comlad.compression import (
    COMPRESSORS,
    Compressor,
    HasErrorBounds,
    Identity,
    Sparsifier,
    SupportsMask,
    chain_stages,
    mask_scope,
    preserved_structure,
)
from comlad.config import error_context, require, unknown
from comlad.datasets import (
    SampleData,
    Scales,
    described_encoding,
    device_arrays,
    device_column_warnings,
    disclosed_scales,
    evaluation_data,
    hold_out,
    is_on_devices,
    open_columns,
    read_device_samples,
    read_test_samples,
    scale_warnings,
    with_common_scales,
    with_test_scales,
    without_copies,
)
from comlad.errors import ConfigError
from comlad.estimators import CompressionBounds
from comlad.experiment._custom_components import check_compressor_bytes, check_custom_components
from comlad.experiment._experiment import Experiment, Loaded
from comlad.experiment._features import features_of
from comlad.experiment._prepared import Prepared
from comlad.experiment._start import read_start, start_tables, with_scales_of
from comlad.method import Sampling
from comlad.problems import Arrays, Data, FiniteSumObjective, Objective, Pretrained, Problem
from comlad.rng import device_key
from comlad.runs import SITE_PREFIX
from comlad.steps import DependsOnRounds


def prepare(experiment: Experiment) -> Prepared:
    """Load the data and resolve the defaults; raises ConfigError if the data does not fit."""
    with error_context("[problem]"):
        try:
            if isinstance(experiment.problem, Pretrained):
                experiment = replace(experiment, problem=experiment.problem.pinned())
            problem, data, shown = _load_data(experiment)
            objective = problem.objective(shown)
            is_preset = any("sampling.batch_size" in x for x in experiment.filled_in.values())
            if is_preset and not isinstance(objective, FiniteSumObjective):  # it has no samples
                experiment = replace(experiment, sampling=Sampling())
            if data.train:
                objective.check_batches(experiment.sampling.batch_size)
        except MemoryError as error:
            message = f"the data does not fit in memory ({error})"
            raise ConfigError(message, code="unavailable") from error
    with error_context("[downlink]"):
        experiment.downlink.check(objective.dimension, objective.dtype)
    with error_context("[compressor]"):
        compressor = _checked_compressor(experiment, objective)
    with error_context("[sampling]"):
        is_unknown = is_on_devices(problem) and experiment.sampling.batch_size is not None
        share = None if is_unknown else experiment.sampling.share(objective)
    bounds = _bounds(compressor, experiment.coding.width(objective.dimension), share)
    estimator = experiment.estimator.resolved(bounds)  # its errors name their tables themselves
    if isinstance(step := experiment.step, DependsOnRounds):
        with error_context("[step]"):
            step = step.resolved(experiment.rounds)
    evaluation = experiment.evaluation.resolved(objective)
    distinct = without_copies(shown)  # the loss counts each sample once
    whole = objective if distinct is shown else problem.objective(distinct)
    with error_context("[evaluation]"):
        evaluated = evaluation.objective(problem, distinct, whole, experiment.seed)
    if evaluated is whole:
        evaluation = replace(evaluation, samples="all")
    resolved: dict[str, Any] = {"compressor": compressor, "estimator": estimator, "step": step}
    experiment = replace(experiment, problem=problem, evaluation=evaluation, **resolved)
    for feature in features_of(Loaded(experiment, data, objective, evaluated)):
        experiment = replace(experiment, **feature.resolved())
    if len(objective.initial_buffers()):
        experiment.check_compatibility(has_buffers=True)
    check_custom_components(experiment, objective)
    if experiment.start_from is not None:
        read_start(experiment.start_from, objective.dimension)  # not kept: it may be large
    prepared = Prepared(experiment, data, objective, evaluated)
    prepared.check_features()
    buffers = prepared.initial_buffers()  # fails early if `start_from` lacks them
    if (name := evaluation.monitored) and not name.startswith(SITE_PREFIX):
        metrics = prepared.evaluate(prepared.initial_model(), buffers=buffers)
        if name not in metrics:
            with error_context("[evaluation]"):
                raise unknown("metric", name, [*metrics, f"{SITE_PREFIX}NAME"])
    return prepared


def with_stated_scales(prepared: Prepared, stated: Mapping[int, Scales]) -> Prepared:
    """Prepare the experiment again with the feature scales that the devices have reported."""
    experiment, problem = prepared.experiment, prepared.experiment.problem
    assert is_on_devices(problem)
    scaled, warnings = with_common_scales(problem, stated, experiment.devices.tolerated)
    return _with_warnings(prepare(replace(experiment, problem=cast("Problem", scaled))), warnings)


def with_earlier_scales(prepared: Prepared, table: Mapping[str, Any]) -> Prepared:
    """Take any unknown feature scales from an earlier run's [problem] table."""
    if not open_columns(prepared.experiment.problem):
        return prepared
    problem = with_scales_of(prepared.experiment.problem, table)
    return prepare(replace(prepared.experiment, problem=problem))


def with_device_data(
    prepared: Prepared,
    source: str,
    reporting: Collection[int] = (),
    devices: Sequence[int] | None = None,
) -> Prepared:
    """Load the devices' own samples, so that all devices can run on this machine.

    Args:
        source: A data source as in the key `data`, with {device} as a placeholder for the ID.
        reporting: The devices that hold out some samples to report metrics on.
        devices: The devices that have samples (default: all); other updates are meaningless.
    """
    problem, count = prepared.experiment.problem, prepared.experiment.devices.count
    if not is_on_devices(problem):
        message = '--data requires [problem] data = "devices"; set that key or remove the option'
        raise ConfigError(message, key="--data", code="conflict")
    samples = read_device_samples(problem, source, devices or range(count))
    if open_columns(problem):
        stated = {i: scales for i in samples if (scales := disclosed_scales(problem, samples[i]))}
        prepared = _with_warnings(with_stated_scales(prepared, stated), prepared.data.warnings)
        problem = prepared.experiment.problem
        assert is_on_devices(problem)
    else:
        prepared = _with_warnings(prepared, scale_warnings(problem, samples))
    prepared = _with_warnings(prepared, device_column_warnings(problem, samples))
    arrays = device_arrays(problem, samples, count)
    held_out: dict[int, Arrays] = {}
    if reporting:
        keys = {device: device_key(prepared.experiment.seed, device) for device in reporting}
        arrays, held_out = hold_out(problem, arrays, keys)
    arrays = _without_empty_subsets(arrays)
    objective = cast("Problem", problem).objective(replace(prepared.data, train=arrays))
    if len(samples) == count:
        objective.check_batches(prepared.method.local.minibatches.size)
    prepared = replace(
        prepared, objective=objective, device_data=arrays, device_source=source, reporting=held_out
    )
    prepared.check_features()
    return prepared


def _load_data(experiment: Experiment) -> tuple[Problem, Data, Data]:
    """The completed problem, its data, and the data for the server's objective."""
    problem, count = experiment.problem, experiment.devices.count
    if not is_on_devices(problem):
        data = experiment.load_data()
        return problem, data, data
    described, data, shown = _load_test(problem, count)
    if experiment.start_from is not None and open_columns(described):  # reuse that run's scales
        earlier = start_tables(experiment.start_from).get("problem", {})
        described, data, shown = _load_test(with_scales_of(described, earlier), count)
    return cast("Problem", described), data, shown


def _load_test(problem: SampleData, count: int) -> tuple[SampleData, Data, Data]:
    problem, samples, warnings = read_test_samples(problem)
    if samples is not None and problem.standardize == "test" and open_columns(problem):
        problem, of_scales = with_test_scales(problem, samples)
        warnings += tuple(of_scales)
    encoding = described_encoding(problem)
    test = {} if samples is None else problem.encoded(encoding, samples.features, samples.labels)
    data = Data({}, test, encoding=encoding, warnings=warnings)
    return problem, data, evaluation_data(problem, encoding, test, count)


def _without_empty_subsets(arrays: Arrays) -> Arrays:
    """Give each device without samples a copy of the first one, so minibatches can be drawn."""
    sizes = arrays["sizes"].astype(np.int64)
    if sizes.min() > 0:
        return arrays
    starts = (np.cumsum(sizes) - sizes)[sizes == 0]
    chosen = np.insert(np.arange(sizes.sum()), starts, 0)
    samples = {name: arrays[name][chosen] for name in ("features", "labels")}
    sizes = np.maximum(sizes, 1)
    return {**arrays, **samples, "sizes": sizes, "scales": 1 / sizes}


def _with_warnings(prepared: Prepared, warnings: Sequence[str]) -> Prepared:
    data = prepared.data
    return replace(prepared, data=replace(data, warnings=(*data.warnings, *warnings)))


def _checked_compressor(experiment: Experiment, objective: Objective) -> Compressor:
    coding, compressor = experiment.coding, experiment.compressor
    width, dtype = coding.width(objective.dimension), coded_dtype(coding, objective.dtype)
    if isinstance(compressor, Identity):
        compressor = compressor.with_type(dtype)
    compressor.check(width)
    if not set(map(type, chain_stages(compressor))) <= set(COMPRESSORS.builtin.values()):
        check_compressor_bytes(compressor, width, dtype)
    # The compatibility table covers the codes that require equality.
    if isinstance(coding, DecodableCoding) and coding.requires != "equality":
        _check_linear(compressor, width // objective.dimension)
    return compressor


def _bounds(compressor: Compressor, width: int, share: float | None) -> CompressionBounds:
    bounds = compressor if isinstance(compressor, HasErrorBounds) else None
    stages = chain_stages(compressor)
    bounded = [stage for stage in stages if isinstance(stage, HasErrorBounds)]
    return CompressionBounds(
        compressor=_kinds(compressor),
        known=bounds is not None,
        biased=any(x.delta(width) is None and x.alpha(width) is not None for x in bounded),
        delta=None if bounds is None else bounds.delta(width),
        alpha=None if bounds is None else bounds.alpha(width),
        batch_fraction=share,
        same_coordinates=mask_scope(compressor) == "round" or not isinstance(stages[0], Sparsifier),
    )


def _check_linear(compressor: Compressor, parts: int) -> None:
    """Raise ConfigError unless a linear code with `parts` real parts survives the compressor."""
    is_linear = preserved_structure(compressor) == "linearity"
    hint = 'use identity or random-sparsification with index = "common", both with dtype float64'
    requirement = "must be linear for this gradient code"
    require(is_linear, "kind", _kinds(compressor), requirement, hint, code="conflict")
    if isinstance(compressor, SupportsMask) and compressor.mask_scope == "round":
        found, hint = compressor.parts, "real and imaginary parts must be kept together"
        require(found == parts, "parts", found, f"must be {parts}", hint, code="conflict")


def _kinds(compressor: Compressor) -> str:
    return " + ".join(COMPRESSORS.kind_of(stage) for stage in chain_stages(compressor))
