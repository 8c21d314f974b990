"""Refuse custom components with faults that would go unnoticed in a run."""

from typing import Any

import numpy as np

from comlad.compression import Buffer, Compressor, Draws, chain_stages, matches_its_bytes
from comlad.config import error_context, replaces_only
from comlad.errors import ConfigError, MessageError
from comlad.estimators import ESTIMATORS, Estimator, LocalGradient, ServerContext
from comlad.experiment._experiment import Experiment
from comlad.problems import Objective
from comlad.rng import Stream, run_generator


def check_custom_components(experiment: Experiment, objective: Objective) -> None:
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


def check_compressor_bytes(compressor: Compressor, width: int, dtype: np.dtype[Any]) -> None:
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
