"""Refuse custom components whose overridden methods or state a run would silently ignore."""

import numpy as np

from comlad.compression import chain_stages
from comlad.config import error_context, replaces_only
from comlad.errors import ConfigError
from comlad.estimators import ESTIMATORS, Estimator, LocalGradient, ServerContext
from comlad.experiment._experiment import Experiment
from comlad.problems import Objective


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
        raise ConfigError(
            f"{type(component).__name__} overrides {method} but not {used}, which is called "
            f"instead {when}; override both",
            code="missing",
        )


def _check_state(estimator: Estimator, objective: Objective, width: int) -> None:
    """Run one round to detect undeclared state, which would be neither kept nor restored."""
    vector = np.ones(width, objective.dtype)
    local = LocalGradient(np.ones(objective.dimension, objective.dtype), vector)
    residual, device = estimator.residual(*estimator.update(local, {}))
    device = estimator.commit(residual, vector, device)
    _, server = estimator.reconstruct(vector, {}, ServerContext())
    size = estimator.state_size
    if len(server) > size.server or len(device) > size.device:
        raise ConfigError(
            f"declares state_size = {size}, but keeps more vectors; declare "
            f"StateSize(server={len(server)}, device={len(device)})",
            code="mismatch",
        )
    first, later = (estimator.sends_uncompressed(False, first) for first in (True, False))
    if first != later and not any(estimator.state_size):
        message = "treats the first update specially in sends_uncompressed, which requires state"
        raise ConfigError(f"{message}; declare a state_size", code="missing")
