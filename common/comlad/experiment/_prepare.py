"""Load the data of an experiment, validate it, and fill in the defaults that depend on it."""

from dataclasses import replace
from typing import Any, cast

import numpy as np

from comlad.coding import DecodableCoding, coded_dtype
from comlad.compression import (
    COMPRESSORS,
    Buffer,
    Compressor,
    Draws,
    HasErrorBounds,
    Identity,
    Sparsifier,
    SupportsMask,
    chain_stages,
    mask_scope,
    matches_its_bytes,
    preserved_structure,
)
from comlad.config import error_context, require
from comlad.datasets import (
    SampleData,
    described_encoding,
    evaluation_data,
    is_on_devices,
    open_columns,
    read_test_samples,
    with_test_scales,
    without_copies,
)
from comlad.errors import ConfigError, MessageError
from comlad.estimators import CompressionBounds
from comlad.experiment._custom_components import check_custom_components
from comlad.experiment._experiment import Experiment
from comlad.experiment._prepared import Prepared
from comlad.experiment._start import read_start, start_tables, with_scales_of
from comlad.method import Local, StateLayout
from comlad.problems import (
    Data,
    Objective,
    Pretrained,
    Problem,
    rounding_bound,
)
from comlad.rng import Stream, run_generator
from comlad.steps import DependsOnRounds, Sgd, Step


def prepare(experiment: Experiment) -> Prepared:
    """Load the data, check the experiment against it, and resolve the remaining defaults.

    Raises:
        ConfigError: The data cannot be read, or the experiment does not fit it.
    """
    if experiment.local.optimizer is not None:
        experiment.local.optimizer.load()
    with error_context("[problem]"):
        try:
            if isinstance(experiment.problem, Pretrained):
                experiment = replace(experiment, problem=experiment.problem.pinned())
            problem, data, shown = _load(experiment)
            objective = problem.objective(shown)
            experiment = experiment.adapted_to(objective)
            if data.train:
                objective.check_batches(experiment.sampling.batch_size)
        except MemoryError as error:
            message = f"the data does not fit in memory ({error})"
            raise ConfigError(message, code="unavailable") from error
    coding, compressor = experiment.coding, experiment.compressor
    if isinstance(compressor, Identity):
        compressor = compressor.with_type(coded_dtype(coding, objective.dtype))
    width = coding.width(objective.dimension)
    with error_context("[downlink]"):
        experiment.downlink.check(objective.dimension, objective.dtype)
    with error_context("[compressor]"):
        compressor.check(width)
        if not set(map(type, chain_stages(compressor))) <= set(COMPRESSORS.builtin.values()):
            _check_bytes(compressor, width, coded_dtype(coding, objective.dtype))
        if isinstance(coding, DecodableCoding):
            _check_decodable(coding, compressor, width // objective.dimension)
    with error_context("[sampling]"):
        share = _batch_fraction(experiment, objective)
    # No error context: these errors name their tables themselves.
    estimator = experiment.estimator.resolved(_compression_bounds(compressor, width, share))
    step = experiment.step
    if isinstance(step, DependsOnRounds):
        step = step.resolved(experiment.rounds)
    evaluation = experiment.evaluation.resolved(objective)
    distinct = without_copies(shown)  # the loss counts each sample once
    whole = objective if distinct is shown else problem.objective(distinct)
    with error_context("[evaluation]"):
        evaluated = evaluation.objective(problem, distinct, whole, experiment.seed)
    if evaluated is whole:
        evaluation = replace(evaluation, samples="all")
    if (audit := experiment.audit) is not None:
        rounding = rounding_bound(objective, experiment.sampling.batch_size)
        audit = audit.resolved(StateLayout(estimator, experiment.local.optimizer), rounding)
    experiment = replace(
        experiment,
        problem=problem,
        compressor=compressor,
        estimator=estimator,
        step=step,
        local=_with_learning_rate(experiment.local, step),
        evaluation=evaluation,
        audit=audit,
        privacy=experiment.privacy and experiment.privacy.resolved("simulated"),
    )
    check_custom_components(experiment, objective)
    if experiment.start_from is not None:
        read_start(experiment.start_from, objective.dimension)  # not kept: it may be large
    prepared = Prepared(experiment, data, objective, evaluated)
    prepared.check_privacy()
    return prepared


def _load(experiment: Experiment) -> tuple[Problem, Data, Data]:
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


def _batch_fraction(experiment: Experiment, objective: Objective) -> float | None:
    """b/m, the fraction of all samples that is drawn in a round; None if m is unknown."""
    if is_on_devices(experiment.problem) and experiment.sampling.batch_size is not None:
        return None
    return experiment.sampling.share(objective)


def _with_learning_rate(local: Local, step: Step) -> Local:
    """Default the local learning rate to that of the server's SGD."""
    if local.steps == 1 or local.learning_rate or local.optimizer:
        return local
    if not isinstance(step, Sgd):
        message = "set [local] learning_rate; it has a default only if [step] kind is sgd"
        raise ConfigError(message, key="local.learning_rate", code="missing")
    return replace(local, learning_rate=step.learning_rate)


def _compression_bounds(
    compressor: Compressor, width: int, share: float | None
) -> CompressionBounds:
    bounds = compressor if isinstance(compressor, HasErrorBounds) else None
    return CompressionBounds(
        compressor=_kinds(compressor),
        known=bounds is not None,
        biased=any(_is_biased(stage, width) for stage in chain_stages(compressor)),
        delta=None if bounds is None else bounds.delta(width),
        alpha=None if bounds is None else bounds.alpha(width),
        batch_fraction=share,
        same_coordinates=(
            mask_scope(compressor) == "round"
            or not isinstance(chain_stages(compressor)[0], Sparsifier)
        ),
    )


def _is_biased(compressor: Compressor, width: int) -> bool:
    """Return True if the compressor is known to be biased: it has an α but no δ."""
    if not isinstance(compressor, HasErrorBounds):
        return False
    return compressor.delta(width) is None and compressor.alpha(width) is not None


def _kinds(compressor: Compressor) -> str:
    return " + ".join(COMPRESSORS.kind_of(stage) for stage in chain_stages(compressor))


def _check_bytes(compressor: Compressor, width: int, dtype: np.dtype[Any]) -> None:
    """Try a custom compressor on one vector, so that a faulty encoding cannot go unnoticed."""
    rng, key = run_generator(0, Stream.DATA), bytes(16)
    payload = compressor.compress(rng.normal(size=width).astype(dtype), Draws(lambda: rng, key))
    for data in (payload.value_bytes, payload.index_bytes):
        if not isinstance(data, Buffer) or len(data) != memoryview(data).nbytes:
            message = f"{compressor!r} returned {type(data)} instead of bytes; call .tobytes()"
            raise ConfigError(message, code="wrong-type")
    size, most = len(payload.value_bytes) + len(payload.index_bytes), compressor.max_bytes(width)
    if size > most:
        message = f"{compressor!r} wrote {size} bytes, but its max_bytes returns {most}"
        raise ConfigError(message, code="mismatch")
    try:
        if not matches_its_bytes(payload, compressor, width, key):
            raise MessageError("the decoded values differ from the payload's values")
    except MessageError as error:
        message = f"{compressor!r} cannot read its own bytes back: {error}"
        raise ConfigError(message, code="mismatch") from error


def _check_decodable(coding: DecodableCoding, compressor: Compressor, parts: int) -> None:
    """Raise ConfigError unless a linear code with `parts` real parts survives the compressor."""
    if coding.requires == "equality":  # covered by the compatibility table
        return
    is_linear = preserved_structure(compressor) == "linearity"
    hint = 'use identity or random-sparsification with index = "common", both with dtype float64'
    requirement = "must be linear for this gradient code"
    require(is_linear, "kind", _kinds(compressor), requirement, hint, code="conflict")
    if isinstance(compressor, SupportsMask) and compressor.mask_scope == "round":
        found, hint = compressor.parts, "real and imaginary parts must be kept together"
        require(found == parts, "parts", found, f"must be {parts}", hint, code="conflict")
