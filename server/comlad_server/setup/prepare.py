"""Load an experiment's data, check its components, and fill in the data-dependent defaults."""

from dataclasses import replace
from typing import Any

import numpy as np

from comlad.algorithms.aggregation import AGGREGATORS, PREAGGREGATORS
from comlad.algorithms.attacks import AttackCapabilities
from comlad.algorithms.coding import CodingCapabilities, DecodableCoding, coded_dtype
from comlad.algorithms.compression import (
    COMPRESSORS,
    Buffer,
    Compressor,
    Draws,
    HasErrorBounds,
    Sparsifier,
    SupportsMask,
    chain_stages,
    check_declarations,
    mask_scope,
    matches_its_bytes,
    preserved_structure,
    with_default_dtype,
)
from comlad.algorithms.estimators import (
    ESTIMATORS,
    CompressionBounds,
    Estimator,
    EstimatorCapabilities,
    LocalGradient,
    ServerContext,
    Vector,
)
from comlad.algorithms.optimizers import DependsOnRounds, StepCapabilities
from comlad.arrays.tensors import Layout
from comlad.config.checks import error_context, invalid_value_error
from comlad.config.names import unknown_name_error
from comlad.errors import ConfigError, MessageError, brief
from comlad.experiment.experiment import Experiment
from comlad.plugins.capabilities import Capabilities, overrides_without
from comlad.plugins.copies import fresh_copy
from comlad.problems import (
    Data,
    FiniteSumObjective,
    Objective,
    ObjectiveCapabilities,
    Problem,
    ProblemCapabilities,
    ScriptProblem,
    Torch,
)
from comlad.problems.datasets import SampleData, with_validation_samples
from comlad.rng import RandomStream, server_generator
from comlad.rounds.evaluation import SITE_PREFIX, Evaluation
from comlad.rounds.stages.method import compressor_for_model
from comlad.rounds.stages.task_batch import Sampling
from comlad_server.setup.blockwise_trial import (
    check_blockwise_aggregator,
    check_blockwise_preaggregator,
)
from comlad_server.setup.features.audits import check_audits
from comlad_server.setup.features.backdoors import check_trigger
from comlad_server.setup.features.local_training import with_local_defaults
from comlad_server.setup.features.validation import check_initial_loss
from comlad_server.setup.prepared import PreparedRun
from comlad_server.setup.start import check_start
from comlad_server.training.stages.method import Method


def prepare(experiment: Experiment) -> PreparedRun:
    """Load the data of an experiment, and fill in the defaults that depend on it.

    Raises:
        ConfigError: The data cannot be loaded, or a component does not fit the data or the model.
    """
    with error_context("[problem]"):
        try:
            problem = experiment.problem
            data = experiment.load_data()
            objective = experiment.loadable_problem.objective(data)
            if isinstance(problem, SampleData) and problem.validation is not None:
                data = with_validation_samples(problem, data)
            experiment = _without_unusable_batch_size(experiment, objective)
            if data.train:
                objective.check_batches(experiment.sampling.batch_size)
        except MemoryError as error:
            message = f"the data does not fit in memory ({error})"
            raise ConfigError(message, code="unavailable") from error

    resolved = _resolved_components(experiment, objective, _batch_fraction(experiment, objective))
    evaluation, evaluation_objective = _resolved_evaluation(experiment, problem, data, objective)
    experiment = replace(experiment, evaluation=evaluation, **resolved)
    if experiment.trains_locally:
        experiment = with_local_defaults(experiment)

    if len(objective.initial_buffers()):
        experiment.check_compatibility(has_buffers=True)
    _check_custom_components(experiment, objective)
    if experiment.start_from is not None:
        # Only validate the model here. It may be large, so it is read again when needed.
        check_start(experiment.start_from, objective)

    prepared = PreparedRun(experiment, data, objective, evaluation_objective)
    if experiment.audit is not None:
        check_audits(prepared, experiment.audit)
    if experiment.trigger is not None:
        check_trigger(prepared, experiment.trigger)
    _ = prepared.data_digests  # reads the files before the run, and fails early
    buffers = prepared.initial_buffers()  # fails early if `start_from` lacks them
    if isinstance(problem, Torch) and problem.is_kept_off_gpu():
        return prepared  # evaluating could take long on the CPU, and the server repeats it anyway
    _check_monitored_metric(prepared, buffers)
    if prepared.validation_loss is not None:
        check_initial_loss(prepared.validation_loss, prepared.initial_model(), buffers)
    return prepared


def load_objective(experiment: Experiment) -> Objective:
    """Build the server's objective of a problem without scripts; may raise ConfigError."""
    with error_context("[problem]"):
        return experiment.problem.objective(experiment.load_data())


def method_for_layout(
    experiment: Experiment, layout: Layout, own_objective: Objective | None = None
) -> Method:
    """Build the stages of an experiment for a model with these tensors, without loading any data.

    Args:
        experiment: The settings. The tensors replace the model of its problem.
        layout: The tensors.
        own_objective: The result of `load_objective`. Some estimators derive a default from its
            sample counts.

    Raises:
        ConfigError: A component does not fit a model with these tensors.
    """
    if own_objective is not None:
        experiment = _without_unusable_batch_size(experiment, own_objective)
    batch_fraction = _batch_fraction(experiment, own_objective)

    data = ScriptProblem.data_for(layout)
    objective = ScriptProblem().objective(data)
    resolved = _resolved_components(experiment, objective, batch_fraction, runs_trial=False)
    experiment = replace(experiment, sampling=Sampling(), **resolved)  # no samples to draw
    return PreparedRun(experiment, data, objective, objective).method


def _batch_fraction(experiment: Experiment, objective: Objective | None) -> float | None:
    """The fraction of all samples in a round's minibatches; None without the sample counts."""
    if experiment.sampling.batch_size is None:
        return 1.0
    if objective is None:
        return None
    with error_context("[sampling]"):
        return experiment.sampling.batch_fraction(objective)


def _without_unusable_batch_size(experiment: Experiment, objective: Objective) -> Experiment:
    """Drop a preset's batch size if the objective has no samples to draw."""
    is_from_preset = any("sampling.batch_size" in keys for keys in experiment.filled_in.values())
    if is_from_preset and not isinstance(objective, FiniteSumObjective):
        return replace(experiment, sampling=Sampling())
    return experiment


def _resolved_components(
    experiment: Experiment,
    objective: Objective,
    batch_fraction: float | None,
    *,
    runs_trial: bool = True,
) -> dict[str, Any]:
    """Check the compressor, estimator and step, and return them with defaults, by field name.

    With `runs_trial`, a custom compressor is tried on a vector of the model's size.
    """
    with error_context("[downlink]"):
        experiment.downlink.check(objective.dimension, objective.dtype)
    with error_context("[compressor]"):
        compressor = _checked_compressor(experiment, objective, runs_trial=runs_trial)

    width = experiment.coding.width(objective.dimension)
    bounds = _bounds(compressor, width, batch_fraction)
    estimator = experiment.estimator.resolved(bounds)  # its errors name their tables themselves

    step = experiment.step
    if isinstance(step, DependsOnRounds):
        with error_context("[step]"):
            step = step.resolved(experiment.rounds)
    return {"compressor": compressor, "estimator": estimator, "step": step}


def _resolved_evaluation(
    experiment: Experiment, problem: Problem, data: Data, objective: Objective
) -> tuple[Evaluation, Objective]:
    """Return [evaluation] with its defaults, and the objective over the evaluated samples."""
    evaluation = experiment.evaluation.resolved(objective)
    distinct_data = data.without_copies()  # the loss counts each sample once
    with error_context("[evaluation]"):
        subsample = evaluation.subsample(distinct_data, seed=experiment.seed)
        if subsample is not None:
            return evaluation, problem.objective(subsample)

    full_objective = problem.objective(distinct_data) if data.copies else objective
    return replace(evaluation, samples="all"), full_objective


def _check_monitored_metric(prepared: PreparedRun, buffers: Vector) -> None:
    """Raise ConfigError if the metric that selects the best model does not exist."""
    name = prepared.evaluation.monitored
    if not name or name.startswith(SITE_PREFIX):  # site metrics are unknown until devices report
        return
    if prepared.data.held_out and name in prepared.objective.held_out_metrics:
        return
    metrics = prepared.evaluate(prepared.initial_model(), buffers=buffers)
    if name not in metrics:
        with error_context("[evaluation]"):
            raise unknown_name_error("metric", name, [*metrics, f"{SITE_PREFIX}NAME"])


def _checked_compressor(
    experiment: Experiment, objective: Objective, *, runs_trial: bool
) -> Compressor:
    """The compressor with its default dtype; raises ConfigError if it does not fit the run."""
    coding = experiment.coding
    compressor = experiment.compressor
    width = coding.width(objective.dimension)
    dtype = coded_dtype(coding, objective.dtype)

    check_declarations(fresh_copy(compressor), experiment.seed)
    needs_float64 = coded_dtype(coding, np.dtype(np.float32)) == np.float64
    compressor = with_default_dtype(compressor, "float64" if needs_float64 else "float32")
    compressor = compressor_for_model(compressor, objective, coding)
    compressor.check(width)
    is_custom = not all(COMPRESSORS.is_builtin(stage) for stage in chain_stages(compressor))
    if is_custom and runs_trial:
        _check_compressor_bytes(fresh_copy(compressor), width, dtype)
    # A code that only needs devices to send equal vectors is checked by the compatibility table.
    # Other codes need a linear compressor.
    if isinstance(coding, DecodableCoding) and coding.requires != "equality":
        _check_linear(compressor, parts=width // objective.dimension)
    return compressor


def _bounds(compressor: Compressor, width: int, batch_fraction: float | None) -> CompressionBounds:
    """The error bounds of a compressor, from which an estimator derives its defaults."""
    stages = chain_stages(compressor)
    bounded_stages = [stage for stage in stages if isinstance(stage, HasErrorBounds)]
    is_biased = any(
        stage.delta(width) is None and stage.alpha(width) is not None for stage in bounded_stages
    )

    # If a custom second stage states no bounds, the bounds of the first stage are used. The custom
    # stage is trusted, just as it would be on its own.
    source = compressor if len(bounded_stages) == len(stages) else stages[0]
    bounds = source if isinstance(source, HasErrorBounds) else None
    has_common_mask = mask_scope(compressor) == "round"
    return CompressionBounds(
        compressor=_kinds(compressor),
        known=bounds is not None,
        biased=is_biased,
        delta=None if bounds is None else bounds.delta(width),
        alpha=None if bounds is None else bounds.alpha(width),
        batch_fraction=batch_fraction,
        same_coordinates=has_common_mask or not isinstance(stages[0], Sparsifier),
    )


def _kinds(compressor: Compressor) -> str:
    return " + ".join(COMPRESSORS.kind_of(stage) for stage in chain_stages(compressor))


def _check_linear(compressor: Compressor, parts: int) -> None:
    """Raise ConfigError unless a linear gradient code can be decoded after this compressor.

    `parts` is the number of real values per model coordinate: 2 for a complex-valued code.
    """
    if preserved_structure(compressor) != "linearity":
        requirement = "must be linear for this gradient code"
        hint = (
            'use identity or random-sparsification with index = "common", both with dtype float64'
        )
        raise invalid_value_error("kind", _kinds(compressor), requirement, hint, code="conflict")

    if not isinstance(compressor, SupportsMask) or compressor.mask_scope != "round":
        return
    if compressor.parts != parts:
        hint = "real and imaginary parts must be kept together"
        raise invalid_value_error(
            "parts", compressor.parts, f"must be {parts}", hint, code="conflict"
        )


def _check_custom_components(experiment: Experiment, objective: Objective) -> None:
    """Raise ConfigError if the run would bypass a method or state that a subclass defines.

    It is also raised if a component declares its capabilities incorrectly.
    """
    _check_declarations(experiment, objective)
    if experiment.sampling.batch_size is not None:
        with error_context("[problem]"):
            _require_both(objective, "gradients", "sampled_gradients", "with [sampling] batch_size")
    with error_context("[aggregator]"):
        for component in (experiment.aggregator.rule, *experiment.aggregator.before):
            for shortcut in ("column_reducer", "column_transform", "aggregate_sparse"):
                _require_both(component, shortcut, "__call__")
        _check_blockwise(experiment)
    with error_context("[attack]"):
        _require_both(experiment.attack, "own_factor", "__call__")
    with error_context("[compressor]"):
        for stage in chain_stages(experiment.compressor)[:-1]:
            _require_both(stage, "read", "read_indices", "in the first of two stages")
    if not ESTIMATORS.is_builtin(experiment.estimator):
        with error_context(f"[estimator] {type(experiment.estimator).__name__}"):
            width = experiment.coding.width(objective.dimension)
            _check_state(fresh_copy(experiment.estimator), objective, width)


def _check_declarations(experiment: Experiment, objective: Objective) -> None:
    """Read the capabilities of each component, so that no mistake first shows in a round.

    The compressor and the components of the `Aggregation` have already been checked.
    """
    declarations: list[tuple[str, type[Capabilities], object]] = [
        ("[problem]", ProblemCapabilities, experiment.problem),
        ("[problem]", ObjectiveCapabilities, objective),
        ("[coding]", CodingCapabilities, experiment.coding),
        ("[estimator]", EstimatorCapabilities, experiment.estimator),
        ("[attack]", AttackCapabilities, experiment.attack),
        ("[step]", StepCapabilities, experiment.step),
    ]
    for table, family, component in declarations:
        with error_context(table):
            family.check(component)


def _check_blockwise(experiment: Experiment) -> None:
    """Try out each custom aggregator and pre-aggregator that declares `blockwise`."""
    aggregation = fresh_copy(experiment.aggregator)
    devices = experiment.devices
    *counts_before, counts = aggregation.input_counts(
        devices.participants, devices.tolerated_per_round
    )
    for component, (n, f) in zip(aggregation.before, counts_before, strict=True):
        if not PREAGGREGATORS.is_builtin(component):
            check_blockwise_preaggregator(component, n, f)
    if not AGGREGATORS.is_builtin(aggregation.rule):
        check_blockwise_aggregator(aggregation.rule, *counts)


def _require_both(component: object, method: str, used: str, when: str = "in most runs") -> None:
    """Raise ConfigError if a subclass overrides `method`, but not `used`.

    The run calls `used` in place of `method`, so the override would be silently ignored. `when`
    tells the user in which runs that happens.
    """
    if overrides_without(type(component), method, used):
        message = f"{type(component).__name__} overrides {method} but not {used}, which is called"
        raise ConfigError(f"{message} instead {when}; override both", code="missing")


def _check_state(estimator: Estimator, objective: Objective, width: int) -> None:
    """Raise ConfigError if a custom estimator keeps more state than it declares.

    Undeclared state would be neither saved nor restored, so one trial round is run to detect it.
    """
    vector = np.ones(width, objective.dtype)
    local = LocalGradient(np.ones(objective.dimension, objective.dtype), vector)
    residual, device_state = estimator.residual(*estimator.update(local, {}))
    device_state = estimator.commit(residual, vector, device_state)
    _, server_state = estimator.reconstruct(vector, {}, ServerContext())

    size = estimator.state_size
    if len(server_state) > size.server or len(device_state) > size.device:
        message = (
            f"declares state_size = {size}, but keeps more vectors ({len(server_state)} on the "
            f"server, {len(device_state)} on a device); declare them in state_size"
        )
        raise ConfigError(message, code="mismatch")

    is_full_round = False
    answers = {estimator.sends_uncompressed(is_full_round, is_first) for is_first in (True, False)}
    depends_on_first = len(answers) > 1
    if depends_on_first and not any(size):
        message = "treats the first update specially in sends_uncompressed, which requires state"
        raise ConfigError(f"{message}; declare a state_size", code="missing")


def _check_compressor_bytes(compressor: Compressor, width: int, dtype: np.dtype[Any]) -> None:
    """Try a custom compressor on one vector, so that a faulty encoding cannot go unnoticed."""
    rng = server_generator(0, RandomStream.DATA)
    key = bytes(16)
    vector = rng.normal(size=width).astype(dtype)
    payload = compressor.compress(vector, Draws(lambda: rng, key))

    for data in (payload.value_bytes, payload.index_bytes):
        if not isinstance(data, Buffer) or len(data) != memoryview(data).nbytes:
            message = f"{brief(compressor)} returned {type(data)} instead of bytes; call .tobytes()"
            raise ConfigError(message, code="wrong-type")

    size = len(payload.value_bytes) + len(payload.index_bytes)
    limit = compressor.max_bytes(width)
    if size > limit:
        message = f"{brief(compressor)} wrote {size} bytes, but its max_bytes returns {limit}"
        raise ConfigError(message, code="mismatch")

    try:
        if not matches_its_bytes(payload, compressor, width, key):
            raise MessageError("the decoded values differ from the payload's values")
    except MessageError as error:
        message = f"{brief(compressor)} cannot read its own bytes back: {error}"
        raise ConfigError(message, code="mismatch") from error
