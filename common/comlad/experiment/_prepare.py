"""Load an experiment's data, check its components, and fill in the data-dependent defaults."""

from dataclasses import replace
from typing import Any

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
    chain_compressors,
    chain_stages,
    mask_scope,
    matches_its_bytes,
    preserved_structure,
)
from comlad.config import error_context, replaces_only, require, unknown
from comlad.datasets import is_on_devices
from comlad.errors import ConfigError, MessageError
from comlad.estimators import ESTIMATORS, CompressionBounds, Estimator, LocalGradient, ServerContext
from comlad.experiment._experiment import Experiment
from comlad.experiment._features.device_data import load_data
from comlad.experiment._prepared import Prepared
from comlad.experiment._start import read_start
from comlad.method import Sampling
from comlad.problems import FiniteSumObjective, Objective, Pretrained
from comlad.rng import RandomStream, run_generator
from comlad.runs import SITE_PREFIX
from comlad.steps import DependsOnRounds


def prepare(experiment: Experiment) -> Prepared:
    """Load the data and resolve the defaults; raises ConfigError if the data does not fit."""
    with error_context("[problem]"):
        try:
            if isinstance(experiment.problem, Pretrained):
                experiment = replace(experiment, problem=experiment.problem.pinned())
            problem, data, shown = load_data(experiment)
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
    distinct = shown.without_copies()  # the loss counts each sample once
    whole = objective if distinct is shown else problem.objective(distinct)
    with error_context("[evaluation]"):
        evaluated = evaluation.objective(problem, distinct, whole, experiment.seed)
    if evaluated is whole:
        evaluation = replace(evaluation, samples="all")
    resolved: dict[str, Any] = {"compressor": compressor, "estimator": estimator, "step": step}
    experiment = replace(experiment, problem=problem, evaluation=evaluation, **resolved)
    for feature in Prepared(experiment, data, objective, evaluated).features:
        experiment = replace(experiment, **feature.resolved())
    if len(objective.initial_buffers()):
        experiment.check_compatibility(has_buffers=True)
    _check_custom_components(experiment, objective)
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


def _checked_compressor(experiment: Experiment, objective: Objective) -> Compressor:
    coding = experiment.coding
    compressor = experiment.compressor
    width = coding.width(objective.dimension)
    dtype = coded_dtype(coding, objective.dtype)
    *first, last = chain_stages(compressor)
    if isinstance(last, Identity) and last.dtype is None:
        last = replace(last, dtype="float32" if dtype == np.float32 else "float64")
        compressor = chain_compressors([*first, last])
    compressor.check(width)
    if not set(map(type, chain_stages(compressor))) <= set(COMPRESSORS.builtin.values()):
        _check_compressor_bytes(compressor, width, dtype)
    # The compatibility table covers the codes that require equality.
    if isinstance(coding, DecodableCoding) and coding.requires != "equality":
        _check_linear(compressor, width // objective.dimension)
    return compressor


def _bounds(compressor: Compressor, width: int, share: float | None) -> CompressionBounds:
    stages = chain_stages(compressor)
    bounded = [stage for stage in stages if isinstance(stage, HasErrorBounds)]
    # A custom second stage without bounds is trusted, just as it would be on its own.
    judged = compressor if len(bounded) == len(stages) else stages[0]
    bounds = judged if isinstance(judged, HasErrorBounds) else None
    return CompressionBounds(
        compressor=_kinds(compressor),
        known=bounds is not None,
        biased=any(x.delta(width) is None and x.alpha(width) is not None for x in bounded),
        delta=None if bounds is None else bounds.delta(width),
        alpha=None if bounds is None else bounds.alpha(width),
        batch_fraction=share,
        same_coordinates=mask_scope(compressor) == "round" or not isinstance(stages[0], Sparsifier),
    )


def _kinds(compressor: Compressor) -> str:
    return " + ".join(COMPRESSORS.kind_of(stage) for stage in chain_stages(compressor))


def _check_linear(compressor: Compressor, parts: int) -> None:
    """Raise ConfigError unless a linear code with `parts` real parts survives the compressor."""
    is_linear = preserved_structure(compressor) == "linearity"
    hint = 'use identity or random-sparsification with index = "common", both with dtype float64'
    requirement = "must be linear for this gradient code"
    require(is_linear, "kind", _kinds(compressor), requirement, hint, code="conflict")
    if isinstance(compressor, SupportsMask) and compressor.mask_scope == "round":
        found = compressor.parts
        hint = "real and imaginary parts must be kept together"
        require(found == parts, "parts", found, f"must be {parts}", hint, code="conflict")


def _check_custom_components(experiment: Experiment, objective: Objective) -> None:
    """Raise ConfigError if the run would bypass a method or state that a subclass defines."""
    with error_context("[problem]"):
        _require_both(objective, "gradients_at", "gradients")
        if experiment.sampling.batch_size is not None:
            _require_both(objective, "gradients", "sampled_gradients", "with [sampling] batch_size")
    with error_context("[aggregator]"):
        for component in (experiment.aggregator.rule, *experiment.aggregator.before):
            for shortcut in ("column_reducer", "column_transform", "aggregate_sparse"):
                _require_both(component, shortcut, "__call__")
    with error_context("[attack]"):
        _require_both(experiment.attack, "own_factor", "__call__")
    with error_context("[compressor]"):
        for stage in chain_stages(experiment.compressor)[:-1]:
            _require_both(stage, "read", "read_indices", "in the first of two stages")
    if type(experiment.estimator) not in ESTIMATORS.builtin.values():
        with error_context(f"[estimator] {type(experiment.estimator).__name__}"):
            width = experiment.coding.width(objective.dimension)
            _check_state(experiment.estimator, objective, width)


def _require_both(component: object, method: str, used: str, when: str = "in most runs") -> None:
    if replaces_only(type(component), method, used):
        message = f"{type(component).__name__} overrides {method} but not {used}, which is called"
        raise ConfigError(f"{message} instead {when}; override both", code="missing")


def _check_state(estimator: Estimator, objective: Objective, width: int) -> None:
    """Run one round to detect undeclared state, which would be neither kept nor restored."""
    vector = np.ones(width, objective.dtype)
    local = LocalGradient(np.ones(objective.dimension, objective.dtype), vector)
    residual, device = estimator.residual(*estimator.update(local, {}))
    device = estimator.commit(residual, vector, device)
    _, server = estimator.reconstruct(vector, {}, ServerContext())
    size = estimator.state_size
    if len(server) > size.server or len(device) > size.device:
        fix = f"declare StateSize(server={len(server)}, device={len(device)})"
        message = f"declares state_size = {size}, but keeps more vectors; {fix}"
        raise ConfigError(message, code="mismatch")
    first, later = (estimator.sends_uncompressed(False, first) for first in (True, False))
    if first != later and not any(estimator.state_size):
        message = "treats the first update specially in sends_uncompressed, which requires state"
        raise ConfigError(f"{message}; declare a state_size", code="missing")


def _check_compressor_bytes(compressor: Compressor, width: int, dtype: np.dtype[Any]) -> None:
    """Try a custom compressor on one vector, so that a faulty encoding cannot go unnoticed."""
    rng = run_generator(0, RandomStream.DATA)
    key = bytes(16)
    payload = compressor.compress(rng.normal(size=width).astype(dtype), Draws(lambda: rng, key))
    for data in (payload.value_bytes, payload.index_bytes):
        if not isinstance(data, Buffer) or len(data) != memoryview(data).nbytes:
            message = f"{compressor!r} returned {type(data)} instead of bytes; call .tobytes()"
            raise ConfigError(message, code="wrong-type")
    size = len(payload.value_bytes) + len(payload.index_bytes)
    most = compressor.max_bytes(width)
    if size > most:
        message = f"{compressor!r} wrote {size} bytes, but its max_bytes returns {most}"
        raise ConfigError(message, code="mismatch")
    try:
        if not matches_its_bytes(payload, compressor, width, key):
            raise MessageError("the decoded values differ from the payload's values")
    except MessageError as error:
        message = f"{compressor!r} cannot read its own bytes back: {error}"
        raise ConfigError(message, code="mismatch") from error
